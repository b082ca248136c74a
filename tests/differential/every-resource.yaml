# The steps that run for every resource in `kinds`. $collection, $path, $name, $object, $change (the first of `changes`) and $status come
# from the resource; $identity is the object with only its type and name.

# Before the object exists
- {send: GET $path}
- {send: MERGE $path, body: $change}
- {send: DELETE $path}
- {send: 'PUT $path?dryRun=All', body: $object}
- {send: 'PUT $path?dryRun=All', body: $object, with: {metadata: {labels: {invalid: a b}}}}
- {send: 'GET $collection?fieldSelector=metadata.name=$name'}
- {send: 'POST $collection?dryRun=All', body: $object}
- {send: 'POST $collection?dryRun=All', body: $object, with: {metadata: {name: null}}}
- {send: 'POST $collection?dryRun=All', body: $object, with: {metadata: {name: null, generateName: new-}}, unless: [fixedName]}
- {send: 'POST $collection?dryRun=All', body: $object, with: {metadata: {name: Not_A_Name}}}
- {send: 'POST $collection?dryRun=All', body: $identity}
- {send: 'POST $collection?dryRun=All&fieldValidation=Strict', body: $object, with: {surplus: 1}, phrase: unknown field "surplus"}
- {send: GET $path}

# Create and read
- {send: POST $collection, body: $object}
- {send: POST $collection, body: $object}
- {send: GET $path}
- {send: 'GET $collection?fieldSelector=metadata.name=$name'}
- {send: GET $path, headers: {accept: 'application/json;as=Table;v=v1;g=meta.k8s.io'}}
- {send: GET $path, headers: {accept: 'application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io'}}
- {send: 'GET $collection?fieldSelector=spec.surplus=1'}

# Update
- {send: 'EDIT $path?fieldManager=idle', body: {}}
- {send: 'EDIT $path?fieldManager=editor', body: $change}
- {send: 'EDIT $path?fieldManager=idle', body: {}}
- {send: PUT $path, body: $object, with: {metadata: {resourceVersion: $firstVersion}}}
- {send: 'PUT $path?dryRun=All', body: $object}
- {send: PUT $path, body: $object, with: {metadata: {name: other}}}
- {send: 'MERGE $path?fieldManager=merger', body: {metadata: {labels: {sequence: $ns, merged: 'yes'}}}}
- {send: 'STRATEGIC $path?fieldManager=strategist', body: {metadata: {annotations: {strategic: 'yes'}}}}
- {send: 'JSONPATCH $path?fieldManager=patcher', body: [{op: replace, path: /metadata/labels/merged, value: again}]}
- {send: JSONPATCH $path, body: [{op: test, path: /metadata/labels/merged, value: other}]}
- {send: MERGE $path, body: {metadata: {resourceVersion: $firstVersion, labels: {late: 'yes'}}}}
- {send: 'GET $collection?labelSelector=sequence=$ns', headers: {accept: 'application/json;as=Table;v=v1;g=meta.k8s.io'}}

# Apply
- {send: 'APPLY $path?fieldManager=applier', body: $identity, with: {metadata: {labels: {merged: applied}}}, phrase: conflict with "patcher"}
- {send: 'APPLY $path?fieldManager=applier&force=true', body: $identity, with: {metadata: {labels: {merged: applied}}}}
- {send: 'APPLY $path?fieldManager=applier', body: $identity}

# Subresources
- {send: GET $path/status}
- {send: 'MERGE $path/status?fieldManager=reporter', body: $status, needs: [status]}
- {send: GET $path/scale}
- {send: 'EDIT $path/scale?fieldManager=scaler', body: {spec: {replicas: 2}}, needs: [scale]}
- {send: 'MERGE $path/scale?fieldManager=scaler', body: {spec: {replicas: 3}}, needs: [scale]}
- {send: MERGE $path/scale, body: {spec: {replicas: -1}}, needs: [scale]}
- {send: GET $path}

# Delete
- {send: DELETE $path, body: {preconditions: {uid: 00000000-0000-0000-0000-000000000000}}}
- {send: 'DELETE $path?dryRun=All'}
- {send: DELETE $path}
- {send: 'WATCH $collection?watch=1&fieldSelector=metadata.name=$name&resourceVersion=$firstVersion', unless: [status]}
- {send: GET $path, unless: [lingers]}
- {send: 'APPLY $path?fieldManager=applier', body: $object, with: {metadata: {labels: {sequence: $ns}}}, unless: [lingers]}
- {send: 'DELETE $collection?labelSelector=sequence=$ns', unless: [lingers]}
- {send: GET $path, unless: [lingers]}
