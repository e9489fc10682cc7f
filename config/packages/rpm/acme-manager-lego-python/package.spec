Requires: acme-manager-server, glibc >= 2.28
