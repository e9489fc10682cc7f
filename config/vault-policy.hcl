# The least-privilege policy for ACME Manager in Vault or OpenBao. Attach this policy to the server's AppRole.
#
# The paths match this configuration:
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

# Restore a soft-deleted certificate.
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

# List subfolders, read a secret's version history, and permanently delete a secret with all versions.
path "secret/metadata/certificates/*" {
  capabilities = ["list", "read", "delete"]
}
path "secret/metadata/tokens/*" {
  capabilities = ["list", "read", "delete"]
}

# Destroy old secret versions, and detect a read-only Vault cluster.
path "secret/destroy/certificates/*" {
  capabilities = ["update"]
}
path "secret/destroy/tokens/*" {
  capabilities = ["update"]
}

# Read DNS provider credentials, if dns_credentials in the configuration refers to such paths (docs/certificates/dns-01.md).
# path "secret/data/dns/*" {
#   capabilities = ["read"]
# }

# Look up when the server's secret ID expires, to alert before the expiry. Replace acme-manager with your role's name.
path "auth/approle/role/acme-manager/secret-id/lookup" {
  capabilities = ["update"]
}

# Renew the server's own token, revoke it when the server stops, and see when a denied permission has been added. Vault's
# "default" policy already grants all three; they are listed for roles with token_no_default_policy=true.
path "auth/token/renew-self" {
  capabilities = ["update"]
}
path "auth/token/revoke-self" {
  capabilities = ["update"]
}
path "sys/capabilities-self" {
  capabilities = ["update"]
}
