# The packages and services that MetalK8s rejects on a host. Its own packages are not among them.
conflicting_services: [firewalld]
repo:
  conflicting_packages:
    docker: null
    docker-ce: null
