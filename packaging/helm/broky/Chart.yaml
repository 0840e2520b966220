apiVersion: v2
name: broky
description: A clustered, in-memory push/subscribe broker
type: application
version: 0.8.0
appVersion: 0.8.0
# Older versions keep the volume of a removed pod.
kubeVersion: ">=1.27.0-0"
