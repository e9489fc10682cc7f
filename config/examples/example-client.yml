# Example configuration of the ACME Manager agent (acme-manager-client). Reference: docs/reference/agent-configuration.md
# Commented-out settings show their default value, or an example if they have no default.

common:
  # Defaults for the certificates below.
  # cert_days: 0                       # requested lifetime in days; 0 uses the CA's default
  # cert_days_renewal: 20-30           # days before expiry at which an imported certificate is replaced

  # Install the certificates and keys as files on this host.
  certificate_deploy: true
  certificate_dir: /var/lib/acme-manager-client/certificates/
  # certificate_dir_perm: 0711         # lets non-root services enter the directory; default 0700
  # certificate_file_perm: 0600
  # certificate_keyfile_perm: 0600
  # certificate_file_ext: .crt
  # certificate_keyfile_ext: .key
  # certificate_ca_file_ext: .ca.crt
  # certificate_plain_files: false       # true: plain files instead of symlinks, for containers that mount single files
  # certificate_keyfile_no_generate: false   # true: use only existing key files

  # Back up certificates and their private keys to Vault; requires storage.vault below.
  # certificate_backup: false

  # Deployment verification: check with TLS handshakes that the services on this host serve the installed certificates.
  # verify: true
  # reload: false                      # true: reload services that serve an outdated certificate (needs cmd_enabled)

  # Discovery: find certificates on this host that ACME Manager doesn't manage. The web UI lists them under Discovery.
  # discover: true
  # Networks in which this agent checks the monitored endpoints that are assigned to its host. Default: none.
  # endpoint_networks: [10.0.4.0/24]

  # Hooks: pre_cmd_run runs before a change on the server, and post_cmd_run after certificate files have changed.
  # Hook commands run without a shell, unless cmd_shell is true. Timeouts are in seconds.
  cmd_enabled: true
  # cmd_shell: false
  # pre_cmd_run: /usr/local/bin/before-certificates
  # pre_cmd_timeout: 60
  post_cmd_run: systemctl reload nginx
  # post_cmd_timeout: 60

  # What the agent does when a certificate is reissued, or removed from this file.
  # revoke_on_update: false            # true: revoke the old certificate after it was reissued
  # revoke_on_delete: true             # revoke every certificate that the agent deletes; false: none, not even client certificates
  # delay_before_delete: 7d            # how long to keep a certificate that was removed from this file

  # Names of private CA issuers whose root certificates and CRLs the agent installs, so that services on this host can
  # verify TLS client certificates (docs/certificates/private-ca.md).
  # trust: [private-client]

  # Requests to the server: timeout and retries. Times are in seconds.
  # certificate_timeout: 270           # timeout of a request that waits for the CA to issue a certificate
  # http_client_retry_max: 4
  # http_client_retry_wait_min: 1
  # http_client_retry_wait_max: 30
  # http_client_retry_status_code: [423]   # retried in addition to 429, 500, 502, 503 and 504
  # http_client_debug: false

certificate:
  - domain: www.example.com
    issuer: letsencrypt
    san: example.com,api.example.com

  - domain: "*.example.com"
    issuer: letsencrypt
    name: wildcard
    bundle: true                 # include the chain in the certificate file
    # days: 90                   # requested lifetime
    # renewal_days: 20-30        # renew 20 to 30 days before expiry
    # dns_challenge: rfc2136
    # key_type: rsa2048
    # labels: team=web,env=prod
    # profile: tlsserver
    formats: [combined, pkcs12]
    # format_password: changeit
    # format_alias: shop         # alias in PKCS#12 and JKS files; default: the domain
    # pkcs12_legacy: false       # true: 3DES encryption, for Windows Server 2016 and older devices
    # key_format: pkcs8          # or traditional
    # key_renewal: keep          # or renew, for a new key when the certificate is reissued
    # allow_in_use: false        # true: change the names or the issuer even if that harms another holder
    # owner: haproxy
    # group: haproxy
    # check: 127.0.0.1:443       # verify that this address serves the certificate
    # post_cmd_run: systemctl reload haproxy
    # service: haproxy           # the name of the service in commands and on the server
    # rollback: false            # true: restore the previous version if post_cmd_run fails
    # exports:                   # a folder with its own owner and hook for each service
    #   - folder: /etc/ssl/acme-manager/app
    #     post_cmd_run: systemctl try-restart app
    # destinations: [nas]
    # device_key: false          # true: the destination generates the private key itself

  # - domain: intranet.example.com
  #   issuer: internal
  #   http_challenge: builtin

  # - install: shared            # only install this certificate, which the server manages
  #   bundle: true

# destinations:                      # appliances and services that can't run an agent; see docs/deployment/agent.md
#   - name: nas
#     program: ssh
#     env:
#       SSH_HOST: root@nas.example.com
#       FULLCHAIN_PATH: /etc/ssl/nas.pem
#       KEY_PATH: /etc/ssl/nas.key
#       COMMAND: nginx -s reload
#     check: nas.example.com:443
#     timeout: 300
#     # apply_within: 5h               # how long the device may take to serve a delivered certificate
#     # checksum: "…"                  # SHA-256 of the file, if `program` is the path of your own program
#     # user: nobody

# trust_exports:                       # roots and CRLs for each service that checks client certificates
#   - issuer: private-client
#     target: freeradius
#     service: freeradius
#     folder: /etc/ssl/acme-manager/freeradius-clients
#     post_cmd_run: systemctl try-restart freeradius

# storage:
#   vault:
#     url: https://vault.example.com:8200
#     role_id: the-role-id
#     secret_id: the-secret-id
#     # secret_id_response_wrapping_path: auth/approle/role/agents/secret-id   # if secret_id is a wrapping token
#     # kubernetes_role: agents    # in a pod, instead of role_id and secret_id
#     # kubernetes_token_file: /var/run/secrets/kubernetes.io/serviceaccount/token
#     secret_engine: secret
#     certificate_prefix: certificates
#     # token_prefix: token
#     # mount_path: approle
#     # retry_max: 3
#     # retry_wait_min: 1
#     # retry_wait_max: 10
#     # ca_file: /etc/acme-manager/vault-ca.pem
#     # allow_plain_http: false    # true: allow an http:// URL for a Vault on another host
