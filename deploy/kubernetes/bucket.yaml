# The bucket shared by all components, in Thanos' objstore format. The type is S3, GCS or AZURE.
type: S3
config:
  bucket: varve
  endpoint: s3.example.net
  access_key: "..."
  secret_key: "..."
