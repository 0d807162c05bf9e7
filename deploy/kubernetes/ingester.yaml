apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: varve-ingester
spec:
  serviceName: varve-gossip
  replicas: 3
  podManagementPolicy: Parallel # Speeds up recovery after a full outage.
  selector:
    matchLabels: {app.kubernetes.io/component: ingester}
  template:
    metadata:
      labels: {app.kubernetes.io/component: ingester}
    spec:
      terminationGracePeriodSeconds: 300 # Lets in-flight queries finish.
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app.kubernetes.io/component: ingester}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/component: ingester}
      containers:
        - name: varve
          image: varve
          args:
            - --config.file=/etc/varve/varve.yaml
            - --target=ingester
            - --node.name=$(NAME)
            - --node.host=$(HOST)
            - --node.zone=$(ZONE)
          env:
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: HOST
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # Kubernetes 1.35 and later copy this label from the node. On older versions it is empty, and replicas are
            # spread across hosts only.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: http, containerPort: 9433}
            - {name: grpc, containerPort: 9434}
            - {name: gossip, containerPort: 9435}
            - {name: gossip-udp, containerPort: 9435, protocol: UDP}
          readinessProbe: # Gates rolling updates. Requests to ingesters are not load balanced.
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
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
