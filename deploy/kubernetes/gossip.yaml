# Headless service for peer discovery. It includes pods that are not ready, because they must join to become ready.
apiVersion: v1
kind: Service
metadata:
  name: varve-gossip
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ports:
    - {name: gossip, port: 9435}
