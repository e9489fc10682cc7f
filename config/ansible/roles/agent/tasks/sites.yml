---
# The agent owns its configuration, and the play's templates own the sites.
- name: Check the names of the variables
  ansible.builtin.import_role:
    name: acme_manager.deploy.variables
  vars:
    variables_role: agent

- name: Require the variables of the entry point sites
  ansible.builtin.assert:
    that:
      - agent_site_tasks | length > 0
      - agent_state == 'present'
      - not (agent_certificates or agent_config or agent_flags or agent_variables)
    fail_msg: >-
      The entry point 'sites' needs agent_site_tasks. Remove agent_state, agent_certificates, agent_config, agent_flags and
      agent_variables, because this entry point leaves the agent's configuration to the agent.
    quiet: true

- name: Read the installed configuration
  ansible.builtin.import_tasks: read_files.yml

- name: Protect a configuration that the role has written
  ansible.builtin.fail:
    msg: >-
      The role has written this host's configuration from agent_certificates, so the certificates can't follow the sites.
      Use the role without 'tasks_from: sites' for this host.
  when: _agent_old_config_text | length > 0 and not _agent_is_unmanaged

- name: Install or upgrade the agent
  ansible.builtin.import_tasks: package.yml

- name: Record the host's state
  ansible.builtin.set_fact:
    _agent_is_enrolled: "{{ _agent_old_token_id | length > 0 }}"
    _agent_can_sync: "{{ not ansible_check_mode or (_agent_old_token_id | length > 0 and packages_plan is not changed) }}"
    agent_site_folders: {}

- name: Report that the sites have no preview
  ansible.builtin.debug:
    msg: Check mode can show the changes to sites and certificates only after the agent is up to date and the host is enrolled.
  changed_when: true
  when: not _agent_can_sync

- name: Make the certificates follow the sites
  ansible.builtin.include_tasks: sync_sites.yml
  when: _agent_can_sync
