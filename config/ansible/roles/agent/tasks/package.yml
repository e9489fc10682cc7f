---
- name: Plan the package
  ansible.builtin.import_role:
    name: acme_manager.deploy.packages
    tasks_from: plan
  vars:
    packages_names: [acme-manager-client]

- name: Install the package
  ansible.builtin.include_role:
    name: acme_manager.deploy.packages
  vars:
    packages_names: [acme-manager-client]
  when: packages_plan.file_patterns | length > 0
