---
_agent_nodes: "{{ acme_manager_nodes | default(groups['acme_manager_servers']) | default([]) }}"
_agent_port: "{{ acme_manager_port | default(8989) }}"
# The node on which `acme-manager` manages the token. Without nodes in the inventory, the control node runs the command.
_agent_node: >-
  {{ _agent_node_states.results | default([]) | selectattr('ready', 'defined') | selectattr('ready') | first | default({}) }}
_agent_admin_url: "{{ 'https://localhost:' ~ _agent_port if _agent_nodes else agent_url }}"
_agent_admin_pin: "{{ _agent_node.pin | default(agent_pinned_key) }}"
_agent_has_server: >-
  {{ _agent_nodes | length == 0
     or (_agent_node | length > 0 and not hostvars[_agent_node.item]._server_lacks_api_key | default(false)) }}

_agent_urls: >-
  {{ agent_url.split(',') | map('trim') if agent_url else
     _agent_nodes | acme_manager.deploy.node_addresses(hostvars) | sort
     | map('acme_manager.deploy.host_port', _agent_port) | map('regex_replace', '^', 'https://') }}
_agent_pin: "{{ agent_pinned_key if agent_url or agent_pinned_key else _agent_node.pin | default('') }}"
_agent_url_variable:
  ACME_MANAGER_URL: "{{ _agent_urls | map('regex_replace', '^(.*?)(/api/v1)?/?$', '\\1/api/v1') | join(',') }}"
_agent_variables_text: "{{ agent_variables | combine(_agent_url_variable) | acme_manager.deploy.variables_file }}"
_agent_flags: >-
  {{ (['-client.tls-pinned-key=' ~ _agent_pin] if _agent_pin else [])
     + (['-client.pull-only'] if agent_pull_only | bool else []) + agent_flags }}

_agent_base_config:
  common:
    certificate_deploy: true
    certificate_dir: /var/lib/acme-manager-client/certificates/
    cmd_enabled: true
  certificate: "{{ agent_certificates | map('acme_manager.deploy.join_san_list') | list }}"
_agent_config_text: "{{ _agent_base_config | combine(agent_config, recursive=true) | acme_manager.deploy.config_file }}"
_agent_identities: "{{ agent_certificates | acme_manager.deploy.certificate_identities }}"
_agent_trusted_roots: "{{ agent_config.common.trust | default([], true) | map('regex_replace', '$', '/CA') | list }}"
_agent_rights: "{{ agent_certificates | acme_manager.deploy.token_rights(agent_pull_only | bool) }}"
_agent_requested: "{{ _agent_identities | reject('in', _agent_rights.installs) | list }}"
# With keys in Vault, a pull-only host can wait for a certificate that another host requests in the same play.
_agent_pending_rights: >-
  {{ agent_certificates | acme_manager.deploy.token_rights(false) | combine({'scope': ['read']})
     if agent_pull_only | bool and agent_config.storage.vault is defined
        and agent_certificates | selectattr('install', 'defined') | length == 0 else {} }}
_agent_shares_keys: "{{ agent_config.common.certificate_backup | default(false) | bool }}"

_agent_old_config_text: "{{ _agent_old_files.results[0].content | default('') | b64decode }}"
_agent_old_token_id: "{{ _agent_old_files.results[1].content | default('') | b64decode | acme_manager.deploy.token_id }}"
_agent_is_unmanaged: "{{ _agent_old_config_text | acme_manager.deploy.is_unmanaged }}"
_agent_old_config: "{{ _agent_old_config_text | acme_manager.deploy.installed_config }}"
_agent_removed: "{{ _agent_old_config | acme_manager.deploy.removed_certificates(_agent_config_text | from_yaml) }}"
_agent_changed_hooks: "{{ _agent_old_config | acme_manager.deploy.changed_hooks(_agent_config_text | from_yaml) }}"

_agent_play: "the play '{{ ansible_play_name }}' of {{ query('acme_manager.deploy.playbook_names') | join(' ') }}"
_agent_old_plays: "{{ _agent_old_files.results[2].content | default('') | b64decode | from_yaml or {} }}"

# The agent learns the other nodes from the server.
_agent_enrollment_url: >-
  {{ _agent_urls | first if agent_url else
     'https://' ~ [_agent_node.item] | acme_manager.deploy.node_addresses(hostvars) | first | acme_manager.deploy.host_port(_agent_port) }}
