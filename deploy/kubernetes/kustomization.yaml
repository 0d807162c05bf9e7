# A cluster of three ingesters, two distributors, two queriers and a compactor.
#   kubectl create namespace varve && kubectl apply -n varve -k deploy/kubernetes
# Before applying, configure your bucket in bucket.yaml and the image name below.
# Add tokens to credentials.yaml and a secret to cluster-secret.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
images:
  - name: varve
    newName: registry.example.net/varve
    newTag: dev
resources:
  - gossip.yaml
  - network-policy.yaml
  - ingester.yaml
  - ingester-pdb.yaml
  - distributor.yaml
  - distributor-service.yaml
  - querier.yaml
  - querier-service.yaml
  - compactor.yaml
labels:
  - pairs: {app.kubernetes.io/name: varve}
    includeSelectors: true
    includeTemplates: true
configMapGenerator:
  - name: varve
    files: [varve.yaml]
secretGenerator:
  - name: varve-credentials
    files: [credentials.yaml]
    options: {disableNameSuffixHash: true} # Varve reloads the file, so a change must not restart the pods.
  - name: varve-cluster
    files: [cluster-secret]
  - name: varve-bucket
    files: [bucket.yaml]
