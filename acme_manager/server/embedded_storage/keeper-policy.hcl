# What the supervisor of embedded storage may do. Writing the two policies, so that a new release can extend them, makes
# it as powerful as root.
path "sys/storage/raft/autopilot/*" { capabilities = ["read", "update"] }
path "sys/storage/raft/remove-peer" { capabilities = ["update", "sudo"] }
path "sys/storage/raft/promote" { capabilities = ["update", "sudo"] }
path "sys/storage/raft/demote" { capabilities = ["update", "sudo"] }
path "sys/storage/raft/snapshot" { capabilities = ["read", "create", "update", "sudo"] }
path "auth/approle/role/manager" { capabilities = ["read", "update"] }
path "auth/approle/role/keeper" { capabilities = ["read", "update"] }
path "auth/approle/role/+/custom-secret-id" { capabilities = ["update"] }
path "auth/approle/role/+/secret-id/destroy" { capabilities = ["update"] }
path "sys/raw/core/raft/tls" { capabilities = ["read", "update", "sudo"] }
path "sys/step-down" { capabilities = ["update", "sudo"] }
path "sys/rotate/root" { capabilities = ["update", "sudo"] }
path "sys/policies/acl/manager" { capabilities = ["read", "update"] }
path "sys/policies/acl/keeper" { capabilities = ["read", "update"] }
