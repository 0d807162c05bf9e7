mode: cluster
objstore:
  config: {type: S3, config: {bucket: varve, endpoint: s3.example.net}}
