---
# meta/argument_specs.yml describes all variables.
server_variables: {}
server_files: {}
server_flags: []
server_install_lego: true
server_extra_packages: []
server_backup_recipient: ""
server_timeout: 300
server_adopt: false
server_allow_new_tls_secret: false
server_allow_issuer_removal: false
