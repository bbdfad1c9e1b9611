apiVersion: v2
name: roost
description: Routes inference requests to the worker that already holds the model.
type: application
version: 0.7.0
appVersion: latest
kubeVersion: ">=1.29.0-0" # native sidecars
