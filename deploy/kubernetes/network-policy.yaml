# Only Varve's own pods can reach the gRPC and gossip ports. This has no effect unless the network plugin enforces it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: varve
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: varve}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: varve}
      ports:
        - {port: 9434, protocol: TCP}
        - {port: 9435, protocol: TCP}
        - {port: 9435, protocol: UDP}
    - ports: # HTTP. Add "from" to limit it to your Prometheus servers and Grafana.
        - {port: 9433, protocol: TCP}
