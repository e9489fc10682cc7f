---
namespace: acme_manager
name: deploy
version: 0.7.0 # scripts/release sets the version of the release
description: Installs and upgrades ACME Manager's servers and agents
readme: README.md
authors: [The developers of ACME Manager]
license: [Apache-2.0]
repository: ""
tags: [security, linux, acme, tls]
dependencies: {}
