# The holder of the Lease maintains a ConfigMap for each Greeting. kubectl uses the in-cluster configuration.

# lease HOLDER VERSION: updates the Lease. Of two writers with the same resourceVersion, one gets a conflict.
lease() {
	cat <<-END
		{"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "$LEASE", "resourceVersion": "$2"},
		 "spec": {"holderIdentity": "$1", "leaseDurationSeconds": $LEASE_SECONDS, "renewTime": "$(date -u +%Y-%m-%dT%H:%M:%S.000000Z)"}}
	END
}

# As in client-go, a Lease has expired once it has been unchanged for its duration, measured on the observer's clock.
leads() {
	found=$(kubectl get lease "$LEASE" --ignore-not-found -o 'jsonpath={.metadata.resourceVersion} {.spec.holderIdentity}') || return
	[ -n "$found" ] || { lease "$POD" "" | kubectl create --validate=false -f -; return; }
	version=${found% *} holder=${found#* }
	[ "$version" = "$seen" ] || seen=$version since=$(date +%s)
	[ -z "$holder" ] || [ "$holder" = "$POD" ] || [ $(($(date +%s) - since)) -gt "$LEASE_SECONDS" ] || return
	lease "$POD" "$version" | kubectl replace --validate=false -f -
}

reconcile() {
	kubectl get greetings -o 'jsonpath={range .items[*]}{.metadata.name} {.metadata.uid} {.spec.who} {.status.by}{"\n"}{end}' |
		while read -r name uid who by; do
			[ "$by" != "$POD" ] || continue
			kubectl apply --server-side --validate=false --field-manager=operator -f - <<-END || continue
				{"apiVersion": "v1", "kind": "ConfigMap", "data": {"text": "$SALUTE, $who"}, "metadata": {"name": "$name",
				 "ownerReferences": [{"apiVersion": "example.com/v1", "kind": "Greeting", "name": "$name", "uid": "$uid", "controller": true}]}}
			END
			kubectl patch greeting "$name" --subresource=status --type=merge -p "{\"status\": {\"text\": \"$SALUTE, $who\", \"by\": \"$POD\"}}"
		done
}

trap 'ends=yes' TERM
until [ -n "$ends" ]; do
	if leads; then reconcile; fi
	sleep 1 &
	wait $!
done
# Release the Lease, so that the next leader need not wait for it to expire.
found=$(kubectl get lease "$LEASE" -o 'jsonpath={.metadata.resourceVersion} {.spec.holderIdentity}')
[ "${found#* }" != "$POD" ] || lease "" "${found% *}" | kubectl replace --validate=false -f -
