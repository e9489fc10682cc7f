---
# meta/argument_specs.yml describes all variables.
agent_state: present
agent_certificates: []
agent_config: {}
agent_pull_only: false
agent_require_served: true
agent_unserved_certificates: []
agent_url: ""
agent_pinned_key: ""
agent_flags: []
agent_variables: {}
agent_token_duration: auto
agent_token_renewable_for: auto
agent_timeout: 300
agent_reenroll: false
agent_adopt: false
agent_test_hooks: true
agent_allow_certificate_removal: false
agent_site_names: []
agent_site_tasks: ""
agent_prune_sites: false
agent_automatic_sync: null
agent_issuer: ""
agent_server_keys: false
