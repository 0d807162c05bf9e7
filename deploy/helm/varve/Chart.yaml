apiVersion: v2
name: varve
description: A metrics store for GPU fleets.
type: application
version: 0.1.0
appVersion: dev
kubeVersion: ">=1.30.0-0"
home: https://github.com/varvedb/varve
keywords: [gpu, metrics, prometheus]
