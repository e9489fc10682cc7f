---
- name: Write the storage secret and the additional files
  ansible.builtin.template:
    src: file.j2
    dest: /etc/acme-manager/{{ _server_file_name }}
    owner: root
    group: acme-manager
    mode: "0640"
  loop: "{{ _server_files | list }}"
  loop_control:
    loop_var: _server_file_name
  diff: false
  register: _server_written_files

- name: Validate and write the configuration
  acme_manager.deploy.service_config:
    service: acme-manager
    config: "{{ _server_config_text }}"
    variables: "{{ server_variables | acme_manager.deploy.variables_file }}"
    flags: "{{ _server_flags }}"
    backup: "{{ _server_old_config_text | acme_manager.deploy.is_unmanaged or _server_has_damaged_config }}"
    validate: "{{ not (ansible_check_mode and (packages_plan is changed or _server_written_files is changed)) }}"
  register: _server_written_config
