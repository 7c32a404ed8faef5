#!/bin/sh
# salt-ssh runs this on a host that has no thin directory yet. The argument is "sudo" or empty.
$1 yum --assumeyes install python3.12 || exit
! grep -q platform:el8 /etc/os-release || $1 alternatives --set python3 /usr/bin/python3.12
