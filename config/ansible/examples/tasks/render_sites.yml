---
- name: Write the sites
  ansible.builtin.template:
    src: synced-site.conf.j2
    dest: /etc/nginx/sites-available/{{ item[0] }}
    mode: "0644"
  loop: "{{ sites }}"
  notify: Reload nginx

- name: Enable the sites
  ansible.builtin.file:
    src: ../sites-available/{{ item[0] }}
    dest: /etc/nginx/sites-enabled/{{ item[0] }}
    state: link
    force: "{{ ansible_check_mode }}" # check mode has not written a new site
  loop: "{{ sites }}"
  notify: Reload nginx

- name: Disable the removed sites
  ansible.builtin.file:
    path: /etc/nginx/sites-enabled/{{ item }}
    state: absent
  loop: "{{ removed_sites | default([]) }}"
  notify: Reload nginx

- name: Activate the sites
  ansible.builtin.meta: flush_handlers
