image: hello:1
greeting: hello
host: shop.example.com
replicas: 1
autoscaling: false
resources:
  requests: {cpu: 100m, memory: 16Mi}
