---
_server_nodes: "{{ acme_manager_nodes | default(groups['acme_manager_servers']) | default([]) }}"
_server_addresses: "{{ _server_nodes | acme_manager.deploy.node_addresses(hostvars) }}"
_server_address: "{{ [inventory_hostname] | acme_manager.deploy.node_addresses(hostvars) | first }}"
_server_port: "{{ acme_manager_port | default(8989) }}"
_server_flags: "{{ ['-server.listen-address=:' ~ _server_port] + server_flags }}"
_server_is_embedded: "{{ 'storage' not in server_config or 'embedded' in server_config.storage }}"
_server_release_has_lego: >-
  {{ acme_manager_release_dir is not defined
     or query('ansible.builtin.fileglob', acme_manager_release_dir | expanduser ~ '/acme-manager-lego[_-]'
              ~ acme_manager_version | default('[0-9]*') ~ '[_-]*64.*') | length > 0 }}
_server_extra_packages: >-
  {{ (server_extra_packages + (['acme-manager-lego'] if server_install_lego | bool else [])) | unique | list
     if _server_release_has_lego | bool else server_extra_packages }}
_server_packages: >-
  {{ ['acme-manager-server', 'acme-manager-client-packages']
     + (['acme-manager-openbao'] if _server_is_embedded else []) + _server_extra_packages }}
_server_files: >-
  {{ server_files | combine({'storage.secret': server_storage_secret} if server_storage_secret is defined else {}) }}
_server_managed_paths: >-
  {{ ['/etc/default/acme-manager']
     + (_server_files | list + ['.env', 'config.yml']) | map('regex_replace', '^', '/etc/acme-manager/') | list }}

_server_api_key_hash: "{{ acme_manager_api_key | trim | hash('sha256') }}"
_server_metrics_api_keys: >-
  {{ [{'hash': server_metrics_api_key | trim | hash('sha256'), 'purpose': 'Prometheus', 'read_only': true}]
     if server_metrics_api_key is defined else [] }}
_server_base_config:
  common:
    api_keys: "{{ [{'hash': _server_api_key_hash, 'purpose': 'Ansible'}] + _server_metrics_api_keys }}"
    ring_keys: "{{ server_ring_keys }}"
    ring_members: "{{ _server_addresses | sort | map('acme_manager.deploy.host_port', 7946) }}"
    rootpath_certificate: /var/lib/acme-manager/certificates
  storage: "{{ {'embedded': {'secret_file': '/etc/acme-manager/storage.secret'}} if _server_is_embedded else {} }}"
  tls:
    secret: "{{ server_tls_secret }}"
_server_config_text: >-
  {{ _server_base_config | combine(server_config, recursive=true, list_merge='append_rp')
     | acme_manager.deploy.config_file }}

_server_old_config_text: "{{ _server_old_files.results[0].content | default('') | b64decode }}"
_server_old_config: "{{ _server_old_config_text | acme_manager.deploy.installed_config }}"
_server_has_damaged_config: "{{ _server_old_config_text | length > 0 and _server_old_config | length == 0 }}"
_server_old_storage_secret: "{{ _server_old_files.results[1].content | default('') | b64decode | trim }}"
_server_removed_issuers: "{{ _server_old_config | acme_manager.deploy.removed_issuers(server_config) }}"
_server_is_last_batch: "{{ ansible_play_hosts | select('in', _server_nodes) | last in _server_batch }}"
_server_has_exited: "{{ 'control process exited' in _server_restart.msg | default('') }}"
_server_needs_restart: "{{ _server_written_config.restart_required or _server_reloaded_state.restart_required }}"
# systemd applies drop-ins in alphabetical order, so this file overrides a manually configured key.
_server_backup_file: /etc/systemd/system/acme-manager-backup.service.d/zz-ansible.conf
