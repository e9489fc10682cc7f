Requires: acme-manager-server
# A system can have several Pythons, and the server may use any of them.
Requires: (acme-manager-lego-python3.11 if /usr/bin/python3.11)
Requires: (acme-manager-lego-python3.12 if /usr/bin/python3.12)
Requires: (acme-manager-lego-python3.13 if /usr/bin/python3.13)
Requires: (acme-manager-lego-python3.14 if /usr/bin/python3.14)
