# A store of ten microservices. Each responds with its name, followed by the responses of its dependencies. `storefront` listens on
# NodePort 30084. NetworkPolicies deny all other traffic: service X accepts connections only from pods with the label `needs-X`.
#
#   curl http://NODE:30084/
apiVersion: v1
kind: Namespace
metadata:
  name: store
---
apiVersion: v1
kind: ConfigMap
metadata: {name: program, namespace: store}
data:
  index.cgi: |
    #!/bin/sh
    printf 'Content-Type: text/plain\r\n\r\n%s\n' "$PART"
    for part in $NEEDS; do
      { timeout 5 wget -q -O - "http://$part/" || echo "$part does not answer"; } | sed 's/^/  /'
    done
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, namespace: store}
spec:
  podSelector: {}
  policyTypes: [Ingress, Egress]
  egress: [{to: [{podSelector: {}}]}]
---
apiVersion: v1
kind: Service
metadata: {name: storefront, namespace: store}
spec: {type: NodePort, selector: {app: storefront}, ports: [{port: 80, targetPort: http, nodePort: 30084}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: storefront, namespace: store}
spec:
  podSelector: {matchLabels: {app: storefront}}
  ingress: [{ports: [{port: http}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: storefront, namespace: store}
spec:
  selector: {matchLabels: {app: storefront}}
  template:
    metadata:
      labels: {app: storefront, needs-catalog: "yes", needs-cart: "yes", needs-currency: "yes", needs-advice: "yes", needs-checkout: "yes"}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: program, configMap: {name: program, defaultMode: 0755}}]
      containers:
        - name: main
          image: hello:1
          command: [httpd, -f, -p, "8080", -h, /srv]
          env: [{name: PART, value: storefront}, {name: NEEDS, value: catalog cart currency advice checkout}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          volumeMounts: [{name: program, mountPath: /srv/cgi-bin}]
---
apiVersion: v1
kind: Service
metadata: {name: advice, namespace: store}
spec: {selector: {app: advice}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: advice, namespace: store}
spec:
  podSelector: {matchLabels: {app: advice}}
  ingress: [{from: [{podSelector: {matchLabels: {needs-advice: "yes"}}}], ports: [{port: http}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: advice, namespace: store}
spec:
  selector: {matchLabels: {app: advice}}
  template:
    metadata:
      labels: {app: advice, needs-catalog: "yes"}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: program, configMap: {name: program, defaultMode: 0755}}]
      containers:
        - name: main
          image: hello:1
          command: [httpd, -f, -p, "8080", -h, /srv]
          env: [{name: PART, value: advice}, {name: NEEDS, value: catalog}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          volumeMounts: [{name: program, mountPath: /srv/cgi-bin}]
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: store}
spec: {selector: {app: cart}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: cart, namespace: store}
spec:
  podSelector: {matchLabels: {app: cart}}
  ingress: [{from: [{podSelector: {matchLabels: {needs-cart: "yes"}}}], ports: [{port: http}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: cart, namespace: store}
spec:
  selector: {matchLabels: {app: cart}}
  template:
    metadata:
      labels: {app: cart, needs-cart-store: "yes"}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: program, configMap: {name: program, defaultMode: 0755}}]
      containers:
        - name: main
          image: hello:1
          command: [httpd, -f, -p, "8080", -h, /srv]
          env: [{name: PART, value: cart}, {name: NEEDS, value: cart-store}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          volumeMounts: [{name: program, mountPath: /srv/cgi-bin}]
---
apiVersion: v1
kind: Service
metadata: {name: checkout, namespace: store}
spec: {selector: {app: checkout}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: checkout, namespace: store}
spec:
  podSelector: {matchLabels: {app: checkout}}
  ingress: [{from: [{podSelector: {matchLabels: {needs-checkout: "yes"}}}], ports: [{port: http}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: checkout, namespace: store}
spec:
  selector: {matchLabels: {app: checkout}}
  template:
    metadata:
      labels: {app: checkout, needs-cart: "yes", needs-catalog: "yes", needs-currency: "yes", needs-payment: "yes", needs-shipping: "yes", needs-mail: "yes"}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: program, configMap: {name: program, defaultMode: 0755}}]
      containers:
        - name: main
          image: hello:1
          command: [httpd, -f, -p, "8080", -h, /srv]
          env: [{name: PART, value: checkout}, {name: NEEDS, value: cart catalog currency payment shipping mail}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          volumeMounts: [{name: program, mountPath: /srv/cgi-bin}]
---
apiVersion: v1
kind: Service
metadata: {name: catalog, namespace: store}
spec: {selector: {app: catalog}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: catalog, namespace: store}
spec:
  podSelector: {matchLabels: {app: catalog}}
  ingress: [{from: [{podSelector: {matchLabels: {needs-catalog: "yes"}}}], ports: [{port: http}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: catalog, namespace: store}
spec:
  selector: {matchLabels: {app: catalog}}
  template:
    metadata:
      labels: {app: catalog}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: program, configMap: {name: program, defaultMode: 0755}}]
      containers:
        - name: main
          image: hello:1
          command: [httpd, -f, -p, "8080", -h, /srv]
          env: [{name: PART, value: catalog}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          volumeMounts: [{name: program, mountPath: /srv/cgi-bin}]
---
apiVersion: v1
kind: Service
metadata: {name: cart-store, namespace: store}
spec: {selector: {app: cart-store}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: cart-store, namespace: store}
spec:
  podSelector: {matchLabels: {app: cart-store}}
  ingress: [{from: [{podSelector: {matchLabels: {needs-cart-store: "yes"}}}], ports: [{port: http}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: cart-store, namespace: store}
spec:
  selector: {matchLabels: {app: cart-store}}
  template:
    metadata:
      labels: {app: cart-store}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: program, configMap: {name: program, defaultMode: 0755}}]
      containers:
        - name: main
          image: hello:1
          command: [httpd, -f, -p, "8080", -h, /srv]
          env: [{name: PART, value: cart-store}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          volumeMounts: [{name: program, mountPath: /srv/cgi-bin}]
---
apiVersion: v1
kind: Service
metadata: {name: currency, namespace: store}
spec: {selector: {app: currency}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: currency, namespace: store}
spec:
  podSelector: {matchLabels: {app: currency}}
  ingress: [{from: [{podSelector: {matchLabels: {needs-currency: "yes"}}}], ports: [{port: http}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: currency, namespace: store}
spec:
  selector: {matchLabels: {app: currency}}
  template:
    metadata:
      labels: {app: currency}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: program, configMap: {name: program, defaultMode: 0755}}]
      containers:
        - name: main
          image: hello:1
          command: [httpd, -f, -p, "8080", -h, /srv]
          env: [{name: PART, value: currency}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          volumeMounts: [{name: program, mountPath: /srv/cgi-bin}]
---
apiVersion: v1
kind: Service
metadata: {name: payment, namespace: store}
spec: {selector: {app: payment}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: payment, namespace: store}
spec:
  podSelector: {matchLabels: {app: payment}}
  ingress: [{from: [{podSelector: {matchLabels: {needs-payment: "yes"}}}], ports: [{port: http}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: payment, namespace: store}
spec:
  selector: {matchLabels: {app: payment}}
  template:
    metadata:
      labels: {app: payment}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: program, configMap: {name: program, defaultMode: 0755}}]
      containers:
        - name: main
          image: hello:1
          command: [httpd, -f, -p, "8080", -h, /srv]
          env: [{name: PART, value: payment}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          volumeMounts: [{name: program, mountPath: /srv/cgi-bin}]
---
apiVersion: v1
kind: Service
metadata: {name: shipping, namespace: store}
spec: {selector: {app: shipping}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: shipping, namespace: store}
spec:
  podSelector: {matchLabels: {app: shipping}}
  ingress: [{from: [{podSelector: {matchLabels: {needs-shipping: "yes"}}}], ports: [{port: http}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: shipping, namespace: store}
spec:
  selector: {matchLabels: {app: shipping}}
  template:
    metadata:
      labels: {app: shipping}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: program, configMap: {name: program, defaultMode: 0755}}]
      containers:
        - name: main
          image: hello:1
          command: [httpd, -f, -p, "8080", -h, /srv]
          env: [{name: PART, value: shipping}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          volumeMounts: [{name: program, mountPath: /srv/cgi-bin}]
---
apiVersion: v1
kind: Service
metadata: {name: mail, namespace: store}
spec: {selector: {app: mail}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: mail, namespace: store}
spec:
  podSelector: {matchLabels: {app: mail}}
  ingress: [{from: [{podSelector: {matchLabels: {needs-mail: "yes"}}}], ports: [{port: http}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: mail, namespace: store}
spec:
  selector: {matchLabels: {app: mail}}
  template:
    metadata:
      labels: {app: mail}
    spec:
      terminationGracePeriodSeconds: 2
      volumes: [{name: program, configMap: {name: program, defaultMode: 0755}}]
      containers:
        - name: main
          image: hello:1
          command: [httpd, -f, -p, "8080", -h, /srv]
          env: [{name: PART, value: mail}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}
          volumeMounts: [{name: program, mountPath: /srv/cgi-bin}]
