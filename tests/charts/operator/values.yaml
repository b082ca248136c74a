# The image must contain a shell and kubectl.
image: operator:1
replicas: 2
salute: Hello
leaseSeconds: 15
