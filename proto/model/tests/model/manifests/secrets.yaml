apiVersion: v1
kind: Secret
metadata:
  name: login
  namespace: shop
type: kubernetes.io/basic-auth
stringData:
  username: admin
data:
  # Line breaks in base64 are fine.
  password: |
    aHVu
    dGVyMg==
---
apiVersion: v1
kind: Secret
metadata:
  name: plain
immutable: true
---
apiVersion: v1
kind: Pod
metadata:
  name: app
spec:
  containers:
  - name: app
    image: busybox:1.36
    env:
    - name: PASSWORD
      valueFrom:
        secretKeyRef: {name: login, key: password, optional: true}
    envFrom:
    - prefix: LOGIN_
      secretRef: {name: login}
    volumeMounts:
    - {name: login, mountPath: /login, readOnly: true}
  volumes:
  - name: login
    secret:
      secretName: login
      defaultMode: 0400
      items:
      - {key: password, path: db/password, mode: 0440}
