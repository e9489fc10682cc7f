---
- name: Install the release
  when: packages_plan.file_patterns | length > 0 and not ansible_check_mode
  block:
    - name: Create a directory for the package files
      ansible.builtin.tempfile:
        state: directory
        path: /var/tmp
      register: _packages_directory
      when: acme_manager_release_dir is defined

    - name: Copy the package files
      ansible.builtin.copy:
        src: "{{ _packages_file }}"
        dest: "{{ _packages_directory.path }}/"
        mode: "0644"
      diff: false
      loop: "{{ _packages_files | select('search', packages_plan.file_patterns.values() | join('|')) }}"
      loop_control:
        loop_var: _packages_file

    - name: Install the packages
      acme_manager.deploy.packages:
        names: "{{ packages_names }}"
        version: "{{ _packages_versions[0] }}"
        directory: "{{ _packages_directory.path | default(omit) }}"
  always:
    - name: Delete the package files
      ansible.builtin.file:
        path: "{{ _packages_directory.path }}"
        state: absent
      diff: false
      when: _packages_directory.path is defined
