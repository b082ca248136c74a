image: hello:1
replicas: 1
connections: 100
size: 8Mi
resources:
  requests: {cpu: 10m, memory: 16Mi}
  limits: {memory: 64Mi}
# Empty, as in most charts, so they render as [] and "".
tolerations: []
priorityClassName: ""
