apiVersion: apps/v1
kind: Deployment
metadata:
  name: varve-querier
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/component: querier}
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels: {app.kubernetes.io/component: querier}
    spec:
      terminationGracePeriodSeconds: 300 # Lets in-flight requests finish.
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}, fsGroup: 65532}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/component: querier}
      containers:
        - name: varve
          image: varve
          args:
            - --config.file=/etc/varve/varve.yaml
            - --target=querier
            - --node.name=$(NAME)
          env:
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          ports:
            - {name: http, containerPort: 9433}
            - {name: grpc, containerPort: 9434}
            - {name: gossip, containerPort: 9435}
            - {name: gossip-udp, containerPort: 9435, protocol: UDP}
          readinessProbe:
            httpGet: {path: /-/ready, port: http}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /-/healthy, port: http}
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: "2", memory: 8Gi}
            limits: {memory: 8Gi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: cluster, mountPath: /etc/varve-cluster}
            - {name: data, mountPath: /var/lib/varve}
            - {name: credentials, mountPath: /etc/varve-credentials}
            - {name: config, mountPath: /etc/varve}
            - {name: bucket, mountPath: /etc/varve-bucket}
      volumes:
        - {name: credentials, secret: {secretName: varve-credentials}}
        - {name: cluster, secret: {secretName: varve-cluster}}
        - {name: config, configMap: {name: varve}}
        - {name: bucket, secret: {secretName: varve-bucket}}
        - name: data # Cache of byte ranges read from the bucket.
          emptyDir: {sizeLimit: 50Gi}
