# ACME Manager: an example configuration with every key. Commented-out keys show their default, unless it says "none".
# For a short, complete configuration, see docs/installation/storage.md.
# Check a file with: acme-manager-server --config-check --config-path=FILE
# The server applies changes to its file within 30 s, or immediately with: systemctl reload acme-manager
# The number 0 or an empty string selects the default.

common:
  # SHA-256 of a single admin API key in hex: printf %s "$API_KEY" | sha256sum
  # For one key per administrator, use api_keys instead (docs/access/roles.md). Default: none.
  api_key_hash: "2c70e12b7a0646f92279f427c7b38e7334d8e5389cff167a1dc30e73f826b683"

  # Separate API keys for several administrators. The audit log shows a key's purpose with every action that uses the
  # key. Default: none.
  # api_keys:
  #   - hash: "55579b557896d0ce1764c47fed644f9b35f58bad620674af23f356d80ed0c503"
  #     purpose: "Anna, laptop"
  #   - hash: "c1f2f6f1e0a5b6b1b2b8a3e9d5a3b7a1d0c9a7b5e3f1d2c4b6a8097f5e3d1c2b"
  #     purpose: "Auditor"
  #     read_only: true  # this key can view everything, but change nothing. Default: false

  # Directory for ACME accounts and their keys: <rootpath_account>/<issuer>/private_key.pem and account.json. An existing
  # account is imported into storage at the first start; after that the files are copies, for a rollback. Default: none.
  rootpath_account: /var/lib/acme-manager/accounts

  # Directory that buffers newly issued certificates and audit log entries while storage is unavailable, until they can
  # be stored. Default: none.
  rootpath_certificate: /var/lib/acme-manager/certificates

  # How many days before expiry a certificate is renewed: a number, or a range to spread renewals over several days.
  # "20-30" renews 20 to 30 days before expiry. A request can override this value with renewal_days.
  # cert_days_renewal: "20-30"

  # Timeout for issuing one certificate, including validation, in seconds.
  # cert_timeout: 240

  # Renewals start only during renewal_windows, and never during renewal_freezes. Each entry gives days, hours or both,
  # in the time zone renewal_timezone. A certificate that is about to expire is renewed at any time.
  # docs/reference/server-configuration.md explains the syntax.
  # renewal_windows: ["mon-fri 08:00-16:00"]
  # renewal_freezes: ["12-20..01-06", "fri 12:00-24:00"]
  # renewal_timezone: UTC

  # Set to false to reject requests without a CSR, so that the server generates no keys for new certificates.
  # The install command and `sync` still work. Shared certificates and PKCS#12 downloads need a key on the server.
  # server_managed_keys: true

  # If true, administrators can download private keys and PKCS#12 files (docs/access/roles.md). `init` sets true.
  # admin_key_downloads: false

  # If true, API updates and deletions that omit `revoke` revoke the old certificate (docs/reference/api.md).
  # revoke_by_default: false

  # By default, the audit log records the first download of each private key by each credential from each address.
  # true also counts repeated downloads, and false records no downloads from the API.
  # audit_key_reads: true

  # If true, neither use nor accept issuers and DNS credentials in storage (docs/certificates/certificate-authorities.md).
  # issuers_from_file_only: false
  # Run as a read-only copy, to test a restore. Set this before you run `restore`.
  # test_copy: false

  # Test the renewal of each certificate once a day, without an order, and raise an alert if the renewal would fail
  # (docs/certificates/renewal.md). Default: true.
  # renewal_tests: true

  # Compare TLSA records (DANE) in DNS with certificates, and raise an alert if they differ (docs/certificates/private-keys.md). Default: true.
  # tlsa_check: true

  # Internal networks in which the server may check monitored endpoints (docs/certificates/endpoints.md). Every team can
  # make the server connect to any port in these networks. Default: none.
  # endpoint_networks: [10.0.4.0/24]

  # If true, the server monitors each name that an agent has verified, as a visitor reaches it.
  # automatic_endpoints: true

  # If true, administrators can monitor a device in any private network, after confirming its addresses. `init` sets true.
  # admin_lan_endpoints: false

  # Also check endpoints that have public addresses. Default: true.
  # endpoint_allow_public: true

  # Root certificates that are trusted at endpoints, beside the system's roots and those of the private CAs.
  # endpoint_ca_bundle: /etc/ssl/certs/ca-certificates.crt

  # Base URL at which clients download the CRLs of the private CA (docs/certificates/private-ca.md), such as
  # http://acme.example.com:8989. Default: ui.external_url.
  # crl_base_url: ""

  # Enable the challenge types dns-account-01 and dns-persist-01 (docs/certificates/dns-01.md). Both are drafts, and may change.
  # experimental: false

  # Keys that encrypt the traffic between nodes, in base64 (openssl rand -base64 32), the same on every node. The first
  # key encrypts and all keys decrypt, so that keys can be rotated one node at a time. Without keys, the cluster
  # generates a key. [plaintext] turns encryption off.
  # ring_keys: []

  # Addresses of all cluster nodes, including this node. The flag --ring.join-members takes precedence.
  # ring_members: ["10.0.0.1", "10.0.0.2", "10.0.0.3"]

  # Receivers of alert notifications (docs/operations/notifications.md). `to` is the receiver's address. Write `to` and
  # `signing_secret` directly, or as a reference to a secret: env:NAME, file:/PATH or vault:PATH#FIELD.
  # By default there are no receivers, so no notifications are sent.
  notifications:
    - name: operations
      to: vault:notifications#operations
      # signing_secret: none           # if set, `to` is the URL of a webhook, and this secret signs the requests
      # owners: []                     # notify only about these owners, such as ["shop-*"]; empty means all
      # min_severity: warning          # critical sends only critical alerts
      # quiet_hours: ["22:00-07:00"]   # send nothing during these hours
      # timezone: UTC                  # time zone of quiet_hours and of the digest
      # after: 15m                     # how long an alert must last before a notification is sent
      # teams: false                   # true notifies each team, at the {contact} in `to`
      digest: true                     # also send a monthly summary

  # The leader calls this secret URL every minute while renewals and notifications work (docs/operations/notifications.md).
  # heartbeat_url: ""

  # Requests to CAs: the number of retries, and the shortest and longest pause between attempts, in seconds.
  http_client_retry_max: 3
  # http_client_retry_wait_min: 1
  # http_client_retry_wait_max: 10

  # Additional HTTP status codes from a CA to retry. 429 and all 5xx codes except 501 are always retried. Default: none.
  http_client_retry_status_code: [429, 500, 502, 503, 504]

  # Log every request to a CA and its response, without secrets.
  # http_client_debug: false

  # Allow each owner at most rate_limit_max_requests orders for the same certificate within rate_limit_window.
  # Set rate_limit_enabled to true to enforce this order limit. An API token can have its own window and maximum.
  # rate_limit_enabled: false
  # rate_limit_window: 1h
  # rate_limit_max_requests: 1

  # Plugins (DNS providers and pre-issuance hooks) that the server may run: docs/reference/plugin-protocol.md. Default: none.
  # plugins:
  #   - name: my-plugin              # must be unique
  #     path: /usr/bin/my-plugin     # absolute path
  #     checksum: "…"                # sha256sum /usr/bin/my-plugin; optional only with --allow-unverified-plugins
  #     type: dns                    # dns: a provider for dns_challenge; hook: run before each order
  #     timeout: 30                  # seconds
  #     env:                         # the plugin's environment variables. Default: none
  #       MY_VARIABLE: "value"
  #     user: nobody                 # user to run as, if the server runs as root. Default: the server's user
  #     limits:                      # resource limits, see setrlimit(2). Default: none
  #       nofile: 64

# The CAs to order from. A request selects an issuer by its name, such as letsencrypt.
issuer:
  letsencrypt:
    # ACME directory of the CA. Must be https; plain http is only allowed for loopback addresses. Required.
    ca_dir_url: https://acme-v02.api.letsencrypt.org/directory

    # Description that the web UI shows to users who choose an issuer. Default: none.
    description: Public, 90 days

    # Email address for notices from the CA. Default: none.
    contact: admin@example.com

    # The issuer's default challenge. For HTTP-01 answered by this server, set http_challenge to builtin. For DNS-01,
    # set dns_challenge to a DNS provider instead. If neither is set, each request must specify a challenge.
    dns_challenge: rfc2136
    # http_challenge: ""
    # http_challenge_config: ""      # for webroot, memcached and s3, like {roots: [/var/www/html]}; docs/certificates/http-01.md

    # Maximum number of requests per second that the server sends to the CA. Default: as many as the CA accepts.
    # overall_request_limit: 18

    # Seconds to wait for the CA to issue the certificate, after domain validation.
    certificate_timeout: 300

    # Maximum number of concurrent orders; further orders wait. Default: as many as the CA accepts.
    # max_orders: 8

    # If the CA offers several certificate chains, use the chain whose topmost issuer has this common name, such as
    # "ISRG Root X1". Default: none.
    # preferred_chain: ""

    # The CA's profile for certificates that choose none, such as "tlsserver" at Let's Encrypt. Existing certificates
    # get the profile at their next renewal. Default: the CA chooses.
    # default_profile: ""

    # The key type of new certificates that choose none, including keys on hosts: ec256, ec384, rsa2048, rsa3072 or
    # rsa4096. Existing certificates keep their key type. Default: ec256.
    # default_key_type: ""

    # CA failover: issuers to try, in this order, while this CA is unavailable, too slow or rate limited.
    # If a domain has CAA records, they must allow the CA of each fallback issuer.
    # fallback: [sectigo]

    # The CA's rate limits: letsencrypt, letsencrypt-staging or none, or a preset with your own values: COUNT/PERIOD or
    # none. A preset only paces renewals, but your own values are enforced for every order.
    # The default is the preset for ca_dir_url, or none for an unknown CA.
    # limits:
    #   preset: letsencrypt
    #   new_orders: 300/3h
    #   certificates_per_domain: 50/7d
    #   certificates_per_set: 5/7d
    #   failed_authorizations: 5/1h
    #   consecutive_failures: 1152/1152d
    #   renewals_exempt: all         # renewals exempt from the limits: all, ari (only ARI renewals) or none

    # Set to true to deactivate the ACME account at this CA, and remove the account from storage and from disk.
    # unregister: false

  # A CA that requires external account binding (EAB).
  sectigo:
    ca_dir_url: https://acme.sectigo.com/v2/OV
    eab: true                        # default: false
    kid: "your-kid-value"            # EAB key ID from the CA, in quotes. Default: none
    hmac: "your-hmac-value"          # EAB HMAC key from the CA, in base64url. Default: none
    http_challenge: builtin

  # An internal ACME CA, such as step-ca.
  internal:
    ca_dir_url: https://ca.internal.example/acme/directory
    # File with CA certificates to trust for this issuer, in addition to the system trust store. Default: none.
    # ca_bundle: /etc/acme-manager/internal-ca.pem

  # A private CA: a role of the Vault or OpenBao PKI engine (docs/certificates/own-ca.md). `engine` is the mount path.
  # private-client:
  #   type: vault-pki
  #   role: clients
  #   engine: pki
  #   default_days: 30  # lifetime if a request sets none. Default: max_days, or else the CA's default
  #   max_days: 90  # longer requests are shortened. Default: only the CA's own limit
  #   restricted: true  # only for tokens and teams that name this issuer. Default: true for vault-pki

# Named credentials for DNS providers. A request or an issuer selects credentials by name in dns_challenge. If
# dns_challenge is a provider or auto, the credentials with the most specific matching zone are used. Default: none.
# dns_credentials:
#   acme-corp:
#     provider: cloudflare
#     env:                                   # the provider's own variables
#       CLOUDFLARE_TTL: "120"
#     env_from:                              # single values from a file, or a field of a secret in Vault
#       CLOUDFLARE_DNS_API_TOKEN: vault:dns/acme-corp#token
#     vault: dns/acme-corp-variables         # a secret whose fields are variables
#     zones: [acme-corp.example]             # zones that these credentials may be used for
#     owners: ["team-*"]                     # owners who may use these credentials. Default: all

# DNS propagation checks per zone. These settings override the ACME_MANAGER_DNS_* variables. Default: none.
# dns_zones:
#   corp.example:
#     check: authoritative                   # servers that must return the record: authoritative, resolvers or none
#     servers: ["10.0.0.1:53"]               # name servers to query instead of the zone's NS records
#     resolvers: ["10.0.0.2"]                # instead of ACME_MANAGER_DNS_RESOLVERS
#     timeout: 120                           # seconds to wait for propagation. Default: the provider's
#     interval: 2                            # longest pause between two checks, in seconds. Default: the provider's
#   slow.example:
#     wait: 300                              # seconds to wait instead of checking

# The web UI and single sign-on (SSO): docs/access/users.md.
# ui:
#   public_read: false                       # true shows certificates and tokens without login (no secrets)
#   session_duration: 12h                    # a session expires earlier if its token does
#   external_url: "https://acme.example.com" # this server's URL in browsers; required for oidc. Default: none
#   oidc:                                    # OpenID Connect. Default: none, users log in with the API key or a token
#     issuer_url: https://login.example.com/realms/main   # the identity provider's exact issuer URL
#     client_id: acme-manager
#     client_secret: "from-the-provider"     # Default: none, a public client
#     scopes: [openid, profile, email, groups]
#     username_claim: preferred_username
#     groups_claim: groups
#     groups_separator: ","                  # splits a groups claim that is one string. Default: none
#     admin_groups: [acme-admins]            # full access. Default: none
#     auditor_groups: [auditors]             # read-only access to everything. Default: none
#     owners:                                # maps groups to certificate owners (token usernames). Default: none
#       - group: web-team
#         owner: web
#         scope: [create, read, update, delete]
#         names: ["*.example.com"]         # limits the group to certificates with these names. Default: all
#     own_username_scope: [read]             # permissions of other users, as their own owner. Default: none, login denied
#     locked_users: [anna]                   # users who are logged out and can't log in. Default: none
#     ca_file: /etc/acme-manager/login-ca.pem   # File with CAs to trust in addition to the system's. Default: none
#     label: Example SSO                     # provider name on the login page. Default: OpenID Connect

# ACME server: lets ACME clients such as certbot get certificates from this server, with External Account Binding (EAB)
# credentials. See docs/deployment/acme-server.md. Default: off.
# acme_server:
#   url: "https://acme.example.com:8443"     # URL at which ACME clients reach this server
#   listen_address: ":8443"                  # Default: the port in url, on all interfaces
#   issuer: letsencrypt                      # for clients that don't select an issuer. Default: the first in this file
#   certificate_issuer: letsencrypt          # for the server's own certificate. Default: the value of issuer
#   approval: false                          # true lets clients without EAB credentials request approval
#   longest_wait: 20                         # maximum seconds that a request waits for its certificate

# TLS settings for the API (docs/installation/https.md). Use the same settings on every node.
# The --server.tls-* flags override the settings in this tls section. Without either, the server uses plain HTTP.
# tls:
#   secret: "y0mFr5yZ8yyZJgkCqvrvB7VcbFQUqS3mKdTqMWEEYBo="    # openssl rand -base64 32: the server's TLS key is derived from it
#   names: [acme-manager.example.com]        # the server orders its own certificate for these names. Default: none
#   issuer: letsencrypt                      # issuer of the server's certificate. Default: the first in this file
#   client_ca_file: /etc/acme-manager/clients.pem   # require a client certificate from these CAs (mutual TLS). Default: none
#   allow_plain_http: false                  # true also accepts plain HTTP requests, and sends private keys over them
#   # To use an existing certificate, set these two files instead of names:
#   # cert_file: /etc/acme-manager/server.pem
#   # key_file: /etc/acme-manager/server.pem

storage:
  # Storage in Vault or OpenBao. The server logs in with an AppRole, which needs the policy in config/vault-policy.hcl.
  vault:
    url: "https://vault.example.com"
    role_id: "your-vault-role-id"
    secret_id: "your-vault-secret-id"
    secret_engine: "secret"          # where the KV version 2 engine is mounted
    certificate_prefix: "certificates"
    token_prefix: "tokens"           # default: token
    # mount_path: "approle"          # where the auth method is mounted

    # In a Kubernetes pod, log in with the service account instead of role_id and secret_id. The default of mount_path
    # is then "kubernetes".
    # kubernetes_role: acme-manager
    # kubernetes_token_file: /var/run/secrets/kubernetes.io/serviceaccount/token

    # Leave this unset (the default) if secret_id is a plain secret ID.
    # If secret_id is a response-wrapping token, set this to the Vault path that created the token.
    # secret_id_response_wrapping_path: auth/approle/role/acme-manager/secret-id

    # Allow an http URL for a Vault on another host. Private keys then cross the network unencrypted. Default: false
    # allow_plain_http: true

    # File with CA certificates to trust for the Vault server. Default: the file in BAO_CACERT or VAULT_CACERT, or
    # else the system trust store.
    # ca_file: /etc/acme-manager/vault-ca.pem

    # Requests to Vault: the number of retries, and the shortest and longest pause between attempts, in seconds.
    # retry_max: 3
    # retry_wait_min: 1
    # retry_wait_max: 10

  # Embedded storage, as an alternative to an external Vault: docs/installation/storage.md
  # embedded:
  #   path: /var/lib/acme-manager/storage             # data directory, on a local disk
  #   secret_file: /etc/acme-manager/storage.secret   # the same on all nodes: openssl rand -base64 32
  #   previous_secret_file: /etc/…/old.secret         # only while you rotate the secret
  #   members: [10.0.0.1, 10.0.0.2, 10.0.0.3]         # Default: this node, and the nodes in --ring.join-members
  #   kubernetes:                                     # instead of members: the pods of this pod's StatefulSet
  #     service: acme-manager-ring.default.svc.cluster.local   # the headless Service
  #     service_account_path: /var/run/secrets/kubernetes.io/serviceaccount
  #   port: 8200                                      # other nodes connect to this port and port + 1
  #   snapshot_path: /backup/storage                  # directory for scheduled snapshots. Default: no snapshots
  #   snapshot_interval: 24h
  #   snapshot_keep: 7

# The server's own backups, only with embedded storage: docs/operations/backup.md
# backup:
#   daily: true                                 # A backup before a new storage format is made in any case
#   folders: [/mnt/nas/acme-manager-backups]    # add with: acme-manager-server backup-schedule --folder=/mnt/nas
#   recipients: []                              # age or SSH public keys. Default: the storage secret decrypts
#   admin_downloads: true                       # Default: false; init writes true
