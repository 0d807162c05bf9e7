# Of the three copies of a series one may be away at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: varve-ingester
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/component: ingester}
