---
# In a reload, the server tests CA accounts and credentials, and keeps its previous configuration if a test fails.
- name: Reload the server
  ansible.builtin.systemd:
    name: acme-manager
    state: reloaded
  register: _server_reload
  failed_when: false # the reload also fails for settings that need a restart
  when: not _server_written_config.upgrade_pending # the previous release may reject the new settings

- name: Read the result of the reload
  acme_manager.deploy.node_info:
    port: "{{ _server_port }}"
  register: _server_reloaded_state

- name: Report a rejected configuration
  when:
    - not ansible_check_mode
    - not _server_written_config.upgrade_pending
    - _server_reloaded_state.config_rejected or (_server_reload.msg is defined and not _server_needs_restart)
  block:
    - name: Read the server's reason
      ansible.builtin.slurp:
        src: /var/lib/acme-manager/reload
      register: _server_rejection

    - name: Stop at the rejected configuration
      ansible.builtin.fail:
        msg: >-
          The server keeps its previous configuration: {{ _server_rejection.content | b64decode | trim }}.

- name: Restart the node
  when: _server_needs_restart
  block:
    - name: Wait for the other nodes before the restart
      ansible.builtin.import_tasks: wait_for_cluster.yml

    - name: Restart the server
      ansible.builtin.systemd:
        name: acme-manager
        state: restarted
      register: _server_restart
