# Users and permissions for the nodes of docker-compose.yml, from the file access/access.toml. docs/deployment.md has the steps.
#
# The nodes mount the folder, because a mounted file would not follow a replacement.

x-node: &node
  environment:
    BROKY_ACCESS: /access/access.toml
  volumes: ["${ACCESS_DIR:-./access}:/access:ro"]

services:
  n1: *node
  n2: *node
  n3: *node
  n4: *node
  n5: *node
