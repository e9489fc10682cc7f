apiVersion: v2
name: acme-manager
description: A highly available certificate manager with a private CA, an ACME server and a web UI
type: application
# scripts/release replaces both versions. appVersion is the default image tag.
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"
keywords: [acme, certificates, tls, pki, letsencrypt]
annotations:
  artifacthub.io/license: Apache-2.0
