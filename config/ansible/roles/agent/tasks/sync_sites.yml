---
# The migration comes before the templates, which would render the old client's sites without TLS.
- name: Migrate the host's existing sites
  ansible.builtin.include_tasks: migrate.yml
  when: not _agent_is_enrolled

- name: Find the certificates of the existing sites
  when: _agent_is_enrolled
  block:
    - name: Link the certificates of the existing sites
      acme_manager.deploy.sync:
        require_complete: false # the templates may add a missing challenge route, or remove the failing site
        timeout: "{{ agent_timeout }}"
      register: _agent_first_sync

    - name: Protect the sites whose certificate the agent does not manage
      ansible.builtin.fail:
        msg: >-
          The templates would take TLS from {{ _agent_endangered_names | join(', ') }}, whose certificate the agent does not
          manage. To replace the certificate, run 'sudo acme-manager-client sync {{ _agent_endangered_names | join(' ') }}' on the
          host. If your templates name that certificate's files themselves, remove the names from agent_site_names.
      when: _agent_endangered_names | length > 0
      vars:
        _agent_endangered_names: "{{ _agent_first_sync.unmanaged_names | intersect(agent_site_names) }}"

    - name: Give the templates the existing certificates
      ansible.builtin.set_fact:
        agent_site_folders: "{{ _agent_first_sync.folders }}"

- name: Render the sites
  ansible.builtin.include_tasks: "{{ agent_site_tasks }}"

- name: Enroll a host that had no site
  ansible.builtin.include_tasks: migrate.yml
  when: not _agent_is_enrolled

- name: Require an enrolled host
  ansible.builtin.assert:
    that: _agent_is_enrolled
    fail_msg: >-
      The host can't be enrolled, because none of its sites can get a certificate. Check that agent_site_tasks renders a site
      with a name in agent_site_names, and that the name points to this host.
    quiet: true

# Without its name, a site that the migration has left out would get no certificate. Check mode has not rendered the sites.
- name: Get the certificates of new sites and names
  acme_manager.deploy.sync:
    names: "{{ _agent_new_names }}"
    timeout: "{{ agent_timeout }}"
  when: _agent_new_names | length > 0 and not ansible_check_mode
  vars:
    _agent_new_names: "{{ agent_site_names | reject('in', agent_site_folders) | list }}"

- name: Make the other certificates follow the sites
  acme_manager.deploy.sync:
    prune: "{{ agent_prune_sites }}"
    timeout: "{{ agent_timeout }}"
  register: _agent_last_sync

- name: Give the templates the new certificates
  ansible.builtin.set_fact:
    _agent_has_new_folders: "{{ _agent_last_sync.folders | reject('in', agent_site_folders) | list | length > 0 }}"
    agent_site_folders: "{{ _agent_last_sync.folders }}"

- name: Render the sites with their new certificates
  ansible.builtin.include_tasks: "{{ agent_site_tasks }}"
  when: _agent_has_new_folders

- name: Make the agent report what the web server serves now
  ansible.builtin.systemd:
    name: acme-manager-client
    state: reloaded
  when: _agent_has_new_folders

- name: Turn automatic sync on or off
  acme_manager.deploy.automatic_sync:
    enabled: "{{ agent_automatic_sync }}"
    timeout: "{{ agent_timeout }}"
  when: agent_automatic_sync is not none
