# ACME Manager: an example configuration with every key. Commented-out keys show their default, unless it says "none".
# Check a file with: acme-manager-server -config-check -config-path=FILE
# A server reads its own within 30 s of a change, or at once with: systemctl reload acme-manager
# A number of 0 or an empty text means the default.

common:
  # SHA-256 of the admin API key in hex: printf %s "$API_KEY" | sha256sum
  # Without it and api_keys, nobody can create tokens. Default: none.
  api_key_hash: "2c70e12b7a0646f92279f427c7b38e7334d8e5389cff167a1dc30e73f826b683"

  # Keys of several administrators: the purpose of each is shown in the audit log with what is done with it. None
  # by default.
  # api_keys:
  #   - hash: "55579b557896d0ce1764c47fed644f9b35f58bad620674af23f356d80ed0c503"
  #     purpose: "Anna, laptop"
  #   - hash: "c1f2f6f1e0a5b6b1b2b8a3e9d5a3b7a1d0c9a7b5e3f1d2c4b6a8097f5e3d1c2b"
  #     purpose: "Auditor"
  #     read_only: true  # it shows what administrators see, and changes nothing. Default: false

  # Folder for ACME accounts and their keys: <rootpath_account>/<issuer>/private_key.pem and account.json. An existing
  # account is imported into Vault at the first start; after that the files are copies, for a rollback. Default: none.
  rootpath_account: /var/lib/acme-manager/accounts

  # Folder for certificates that were issued while Vault was unavailable, and for what the audit log has noted, until they
  # can be stored. Default: none.
  rootpath_certificate: /var/lib/acme-manager/certificates

  # How many days before its expiry a certificate is renewed: a number, or a range from which each certificate gets
  # its own day. A request can override it.
  # cert_days_renewal: "20-30"

  # Timeout of a whole issuance, in seconds.
  # cert_timeout: 240

  # When renewals may start, and when not: days, hours or both, in this time zone. No certificate expires because of it:
  # one that can't wait is renewed anyway. docs/configuration.md explains the syntax.
  # renewal_windows: ["mon-fri 08:00-16:00"]
  # renewal_freezes: ["12-20..01-06", "fri 12:00-24:00"]
  # renewal_timezone: UTC

  # false refuses requests without a CSR, so that the server never creates or stores private keys.
  # server_managed_keys: true

  # Note in the audit log who fetches private keys from the API. Default: false.
  # audit_key_reads: false

  # Compare TLSA records (DANE) in DNS with certificates, and raise an alert if they differ (docs/dane.md). Default: true.
  # tlsa_check: true

  # Where clients download the CRLs of the private CA (docs/client-certificates.md), such as
  # http://acme.example.com:8989. Empty: ui.external_url.
  # crl_base_url: ""

  # true allows draft challenges, dns-account-01 and dns-persist-01 (docs/dns.md). They may change.
  # experimental: false

  # Keys that encrypt the traffic between nodes, in base64 (openssl rand -base64 32), the same on every node. The first
  # key encrypts, all of them decrypt, so that keys can be rotated one node at a time.
  # ring_keys: []

  # All nodes of the cluster, as in -ring.join-members, which takes precedence. A node finds itself in the list.
  # ring_members: ["10.0.0.1", "10.0.0.2", "10.0.0.3"]

  # Who is told about problems: docs/notifications.md. `to` and `signing_secret` can also say where the value is stored, as
  # env:NAME, file:/PATH or vault:PATH#FIELD. Default: none.
  notifications:
    - name: operations
      to: vault:notifications#operations
      # signing_secret: none
      # owners: []
      # quiet_hours: ["22:00-07:00"]
      # timezone: UTC
      # after: 15m
      digest: true

  # Requests to CAs: the number of retries, and the shortest and longest pause between attempts, in seconds.
  http_client_retry_max: 3
  # http_client_retry_wait_min: 1
  # http_client_retry_wait_max: 10

  # HTTP statuses to retry, in addition to 429 and all from 500 except 501. Default: none.
  http_client_retry_status_code: [429, 500, 502, 503, 504]

  # Log every request to a CA and its response, without secrets.
  # http_client_debug: false

  # Limit each owner's orders for the same certificate to this many within the window. Tokens can have their own limits.
  # rate_limit_enabled: false
  # rate_limit_window: 1h
  # rate_limit_max_requests: 1

  # Programs that the server may run: docs/plugin-protocol.md. Default: none.
  # plugins:
  #   - name: my-plugin              # unique
  #     path: /usr/bin/my-plugin     # absolute
  #     checksum: "…"                # sha256sum /usr/bin/my-plugin; may be absent with -allow-unverified-plugins only
  #     type: dns                    # dns: a provider for dns_challenge; hook: run before each order
  #     timeout: 30                  # seconds
  #     env:                         # its environment variables. Default: none
  #       MY_VARIABLE: "value"
  #     user: nobody                 # to run as, if the server runs as root. Default: the server's user
  #     limits:                      # of setrlimit(2). Default: none
  #       nofile: 64

# The CAs, under the names that requests use.
issuer:
  letsencrypt:
    # ACME directory of the CA. Must be https; plain http is only allowed for this machine. Required.
    ca_dir_url: https://acme-v02.api.letsencrypt.org/directory

    # What it is for: the web UI shows this to people who choose an issuer. Default: none.
    description: Public, 90 days

    # Email address for notices from the CA. Default: none.
    contact: admin@example.com

    # The challenge for requests that do not specify one: a DNS provider, or kvring for http-01 answered by this server,
    # but not both. Default: none, so each request must specify one.
    dns_challenge: rfc2136
    # http_challenge: ""
    # http_challenge_config: ""      # for webroot, memcached and s3, like {roots: [/var/www/html]}; docs/http-01.md

    # Most requests per second to the CA. Default: as many as it takes.
    # overall_request_limit: 18

    # Seconds to wait for the certificate once the order is finalized.
    certificate_timeout: 300

    # Maximum number of concurrent orders; others wait. Default: as many as the CA takes.
    # max_orders: 8

    # If the CA offers several chains: the common name of the topmost issuer of the preferred one. Default: none.
    # preferred_chain: ""

    # Fallback issuers, in this order, while this CA is unavailable, too slow or rate limited, if CAA records allow them.
    # fallback: [sectigo]

    # The CA's rate limits, which the server stays within: letsencrypt, letsencrypt-staging or none, or a preset with
    # your own values: COUNT/PERIOD or none. Default: those of the CA at ca_dir_url, or none if they are not known.
    # limits:
    #   preset: letsencrypt
    #   new_orders: 300/3h
    #   certificates_per_domain: 50/7d
    #   certificates_per_set: 5/7d
    #   failed_authorizations: 5/1h
    #   consecutive_failures: 1152/1152d
    #   renewals_exempt: all         # ari: only orders that specify what they replace; none

    # true deactivates the account at this CA, and removes it from Vault and from disk.
    # unregister: false

  # A CA that requires external account binding (EAB).
  sectigo:
    ca_dir_url: https://acme.sectigo.com/v2/OV
    eab: true                        # default: false
    kid: "your-kid-value"            # from the CA, in quotes. Default: none
    hmac: "your-hmac-value"          # from the CA, base64url. Default: none
    http_challenge: kvring

  # Your own CA.
  internal:
    ca_dir_url: https://ca.internal.example/acme/directory
    # File with CAs to trust for this issuer, in addition to the system's. Default: none.
    # ca_bundle: /etc/acme-manager/internal-ca.pem

  # A CA of your own: a role of the PKI engine in the storage (docs/client-certificates.md). `engine` is its mount path.
  # house-clients:
  #   type: vault-pki
  #   role: clients
  #   engine: pki
  #   default_days: 30  # lifetime if a request sets none. Default: max_days, or else that of the CA
  #   max_days: 90  # longer requests are shortened. Default: no limit but that of the CA
  #   restricted: true  # only for tokens and teams that name this issuer. Default: false

# Named sets of variables for DNS providers. A request or an issuer specifies a set in dns_challenge; if it specifies a
# provider or auto, the set with the longest zone that contains the record is used. Default: none.
# dns_credentials:
#   acme-corp:
#     provider: cloudflare
#     env:                                   # the provider's own variables
#       CLOUDFLARE_TTL: "120"
#     env_from:                              # single values from a file, or a field of a secret in Vault
#       CLOUDFLARE_DNS_API_TOKEN: vault:dns/acme-corp#token
#     vault: dns/acme-corp-variables         # a secret whose fields are variables
#     zones: [acme-corp.example]             # the zones they may be used for
#     owners: ["team-*"]                     # who may use them. Default: everybody

# How to check records in a zone, if it differs from the ACME_MANAGER_DNS_* variables. Default: none.
# dns_zones:
#   corp.example:
#     check: authoritative                   # or resolvers, or none: who must show a record before the CA checks it
#     servers: ["10.0.0.1:53"]               # instead of those in the NS records
#     resolvers: ["10.0.0.2"]                # instead of ACME_MANAGER_DNS_RESOLVERS
#     timeout: 120                           # seconds for all of them to show it. Default: the provider's
#     interval: 2                            # longest pause between two checks, in seconds. Default: the provider's
#   slow.example:
#     wait: 300                              # seconds to wait instead of checking

# The web pages, and who may log in to them: docs/login.md.
# ui:
#   public_read: false                       # true shows the list of certificates to everybody, without keys
#   session_duration: 12h                    # a session ends earlier if its token expires
#   external_url: "https://acme.example.com" # of this server in browsers; required for oidc. Default: none
#   oidc:                                    # OpenID Connect. Default: none, users log in with the API key or a token
#     issuer_url: https://login.example.com/realms/main   # exactly as the provider states it
#     client_id: acme-manager
#     client_secret: "from-the-provider"     # Default: none, a public client
#     scopes: [openid, profile, email, groups]
#     username_claim: preferred_username
#     groups_claim: groups
#     groups_separator: ","                  # if groups arrive as one text. Default: none, a text is one group
#     admin_groups: [acme-admins]            # full access. Default: none
#     auditor_groups: [auditors]             # see what administrators see, and change nothing. Default: none
#     owners:                                # groups that map to an owner, the username of tokens. Default: none
#       - group: web-team
#         owner: web
#         scope: [create, read, update, delete]
#     own_username_scope: [read]             # for all others, under their own username. Default: none, refused
#     locked_users: [anna]                   # can't log in; their sessions end at once. Default: none
#     ca_file: /etc/acme-manager/login-ca.pem   # File with CAs to trust in addition to the system's. Default: none
#     label: Example SSO                     # its name on the login page. Default: OpenID Connect

# Any ACME client gets certificates from this server, with an ACME key: docs/acme-server.md. Default: off.
# acme_server:
#   url: "https://acme.example.com:8443"     # as clients reach it
#   listen_address: ":8443"                  # Default: the port in url, on all interfaces
#   issuer: letsencrypt                      # for clients that name none. Default: the first in this file
#   certificate_issuer: letsencrypt          # for the server's own certificate. Default: the same
#   approval: false                          # true lets clients without an ACME key wait for an administrator
#   longest_wait: 20                         # seconds that a request waits for its certificate

# TLS of the API, the same on every node: docs/tls.md. The flags -server.tls-* take precedence. Default: none.
# tls:
#   secret: "y0mFr5yZ8yyZJgkCqvrvB7VcbFQUqS3mKdTqMWEEYBo="    # openssl rand -base64 32: the server's own key follows from it
#   names: [acme-manager.example.com]        # the server orders a certificate for them. Default: none
#   issuer: letsencrypt                      # its CA. Default: the first in this file
#   client_ca_file: /etc/acme-manager/clients.pem   # only clients with a certificate from these CAs get in. Default: none
#   allow_plain_http: false                  # true serves requests without TLS, too
#   # Or a certificate from elsewhere, instead of names:
#   # cert_file: /etc/acme-manager/server.pem
#   # key_file: /etc/acme-manager/server.pem

storage:
  # Vault or OpenBao; config/vault-policy.hcl is the policy that the AppRole needs.
  vault:
    url: "https://vault.example.com"
    role_id: "your-vault-role-id"
    secret_id: "your-vault-secret-id"
    secret_engine: "secret"          # where the KV version 2 engine is mounted
    certificate_prefix: "certificates"
    token_prefix: "tokens"           # default: token
    # mount_path: "approle"          # where the AppRole method is mounted

    # If secret_id is a wrapping token: the path where it was created. Default: none, it is a plain secret id
    # secret_id_response_wrapping_path: auth/approle/role/acme-manager/secret-id

    # Accept an http URL of another host. Everybody on the way can read private keys then. Default: false
    # allow_plain_http: true

    # File with CAs to trust for this server. Default: the file in BAO_CACERT or VAULT_CACERT, or the system's.
    # ca_file: /etc/acme-manager/vault-ca.pem

    # The number of retries, and the shortest and longest pause between attempts, in seconds.
    # retry_max: 3
    # retry_wait_min: 1
    # retry_wait_max: 10

  # Or storage that comes with the server, instead of vault: docs/storage.md
  # embedded:
  #   path: /var/lib/acme-manager/storage             # its folder, on a local disk
  #   secret_file: /etc/acme-manager/storage.secret   # the same on all nodes: openssl rand -base64 32
  #   previous_secret_file: /etc/…/old.secret         # only while the secret is changed
  #   members: [10.0.0.1, 10.0.0.2, 10.0.0.3]         # Default: this node, and those of -ring.join-members
  #   port: 8200                                      # for the other nodes; so is the next one
  #   snapshot_path: /backup/storage                  # Default: no regular snapshots
  #   snapshot_interval: 24h
  #   snapshot_keep: 7
