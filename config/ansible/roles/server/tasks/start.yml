---
- name: Install the packages
  ansible.builtin.import_role:
    name: acme_manager.deploy.packages
  vars:
    packages_names: "{{ _server_packages }}"

- name: Configure the node
  ansible.builtin.import_tasks: configure.yml

- name: Start the server
  ansible.builtin.systemd:
    name: acme-manager
    state: restarted # a node that is stuck in its startup needs the new configuration too
    enabled: true
    no_block: true
  when: not (ansible_check_mode and packages_plan is changed)

# With `serial`, the node may need the nodes of later batches for its quorum.
- name: Wait for the node
  ansible.builtin.import_tasks: wait_for_node.yml
  when: _server_is_last_batch
