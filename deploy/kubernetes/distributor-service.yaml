# Remote write endpoint: http://varve-distributor:9433/api/v1/write
apiVersion: v1
kind: Service
metadata:
  name: varve-distributor
spec:
  selector: {app.kubernetes.io/component: distributor}
  ports:
    - {name: http, port: 9433}
