# A cluster of three ingesters, two distributors, two queriers and a compactor.
#   kubectl create namespace varve && kubectl apply -n varve -k deploy/kubernetes
# Before applying, configure your bucket in bucket.yaml and the image name below.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
images:
  - name: varve
    newName: registry.example.net/varve
    newTag: dev
resources:
  - gossip.yaml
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
  - name: varve-bucket
    files: [bucket.yaml]
