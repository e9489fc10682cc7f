---
- name: Read the node's current state
  acme_manager.deploy.node_info:
    port: "{{ _server_port }}"
  register: _server_current_state

# The packages come first, because only the new release can validate new settings.
- name: Upgrade the node
  when: packages_plan.file_patterns | length > 0
  block:
    - name: Wait for the other nodes before the upgrade
      ansible.builtin.import_tasks: wait_for_cluster.yml

    - name: Install the packages, which restart the server unless they reject its configuration
      ansible.builtin.include_role:
        name: acme_manager.deploy.packages
      vars:
        packages_names: "{{ _server_packages }}"

    - name: Wait for the upgraded node
      ansible.builtin.import_tasks: wait_for_node.yml
      when: _server_current_state.ready

- name: Save the node's files for a rollback
  acme_manager.deploy.file_snapshot:
    save: "{{ _server_managed_paths }}"
  register: _server_snapshot
  no_log: true

- name: Change the configuration
  block:
    - name: Configure the node
      ansible.builtin.import_tasks: configure.yml

    - name: Apply the configuration
      ansible.builtin.include_tasks: apply.yml
      when: >-
        _server_written_files is changed or _server_written_config is changed or _server_written_config.restart_required
        or _server_current_state.config_rejected or _server_current_state.restart_required

  rescue:
    # A server that is still starting may already have changed the storage's members or secret.
    - name: Keep the new files after a slow start
      ansible.builtin.fail:
        msg: "{{ ansible_failed_result.msg }}"
      when: _server_restart | default({}) is failed and not _server_has_exited

    - name: Roll back the change
      ansible.builtin.include_tasks: roll_back.yml

- name: Start the server at boot
  ansible.builtin.systemd:
    name: acme-manager
    enabled: true

- name: Wait for the updated node
  ansible.builtin.import_tasks: wait_for_node.yml
