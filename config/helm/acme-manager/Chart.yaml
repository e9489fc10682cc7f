apiVersion: v2
name: acme-manager
description: A highly available certificate manager that issues, renews, deploys and verifies TLS certificates from any ACME CA or its own private CA
type: application
# scripts/release replaces both versions. appVersion is the default image tag.
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.27.0-0"
keywords: [acme, certificates, tls, pki, letsencrypt]
annotations:
  artifacthub.io/category: security
  artifacthub.io/license: Apache-2.0
