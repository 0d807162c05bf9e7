# Query endpoint for Grafana: http://varve-querier:9433
apiVersion: v1
kind: Service
metadata:
  name: varve-querier
spec:
  selector: {app.kubernetes.io/component: querier}
  ports:
    - {name: http, port: 9433}
