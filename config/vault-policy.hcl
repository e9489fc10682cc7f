# The permissions that ACME Manager needs in Vault or OpenBao, and no others: attach this policy to its AppRole.
#
# It matches this configuration:
#     storage.vault.secret_engine:      secret          (a KV version 2 engine)
#     storage.vault.certificate_prefix: certificates
#     storage.vault.token_prefix:       tokens
# If your names differ, adjust the paths; note that token_prefix defaults to "token".
# In KV version 2, each kind of access has its own path below the engine (data/, metadata/, undelete/), and `list` on
# data/ grants nothing: with data/ paths alone, certificates can't be found at startup or permanently removed.

# Read, write and soft-delete secrets.
path "secret/data/certificates/*" {
  capabilities = ["create", "read", "update", "delete"]
}
path "secret/data/tokens/*" {
  capabilities = ["create", "read", "update", "delete"]
}

# Take back the deletion of a certificate.
path "secret/undelete/certificates/*" {
  capabilities = ["update"]
}

# List the top level. The pattern with /* below does not cover the folder itself.
path "secret/metadata/certificates" {
  capabilities = ["list"]
}
path "secret/metadata/tokens" {
  capabilities = ["list"]
}

# List subfolders, read the history of a secret, remove a secret with its history.
path "secret/metadata/certificates/*" {
  capabilities = ["list", "read", "delete"]
}
path "secret/metadata/tokens/*" {
  capabilities = ["list", "read", "delete"]
}

# Destroy the values of old versions, and notice when a cluster of Vault can only be read.
path "secret/destroy/certificates/*" {
  capabilities = ["update"]
}
path "secret/destroy/tokens/*" {
  capabilities = ["update"]
}

# Read secrets of DNS providers, if dns_credentials in the configuration refers to such paths (docs/certificates/dns-01.md).
# path "secret/data/dns/*" {
#   capabilities = ["read"]
# }

# Ask when the server's own secret ID runs out, to warn in time. The path has the name of the role.
path "auth/approle/role/acme-manager/secret-id/lookup" {
  capabilities = ["update"]
}

# Renew the server's own token, and revoke it when the server stops. Vault's "default" policy already grants both; they
# are listed for roles with token_no_default_policy=true.
path "auth/token/renew-self" {
  capabilities = ["update"]
}
path "auth/token/revoke-self" {
  capabilities = ["update"]
}
