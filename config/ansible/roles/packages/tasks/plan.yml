---
- name: Require exactly one version
  ansible.builtin.assert:
    that: _packages_versions | length == 1
    fail_msg: >-
      Found {{ _packages_versions | length }} versions of {{ packages_names[0] }}. Set acme_manager_release_dir to the
      absolute path of a release on the control node. Set acme_manager_version to choose among several versions, or to
      install from the host's package repositories.
    quiet: true

- name: Compare the installed packages with the release
  acme_manager.deploy.packages:
    names: "{{ packages_names }}"
    version: "{{ _packages_versions[0] }}"
  check_mode: true
  changed_when: ansible_check_mode and packages_plan.file_patterns | default({}) | length > 0
  register: packages_plan

- name: Require a file for each package
  ansible.builtin.assert:
    that: _packages_files | select('search', packages_plan.file_patterns[_packages_name]) | length == 1
    fail_msg: >-
      {{ acme_manager_release_dir }} has no {{ _packages_name }} {{ _packages_versions[0] }} for this host's package
      format and architecture. Copy the complete release there.
    quiet: true
  loop: "{{ packages_plan.file_patterns | list }}"
  loop_control:
    loop_var: _packages_name
  when: acme_manager_release_dir is defined
