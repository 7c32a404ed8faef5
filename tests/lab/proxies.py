"""Shell scripts that inspect the running API proxy of a lab host, without the extension's code."""

NGINX_CONFIG = "/var/lib/metalk8s/apiserver-proxy.conf"
PRINT_NGINX_PID = "pgrep --oldest --exact nginx"
# After a rename on the host, the container still has the old file.
PRINT_MOUNTED_CONFIG = f'cat "/proc/$({PRINT_NGINX_PID})/root/etc/nginx/nginx.conf"'
# Print the API servers that the proxy has loaded and can reach. It prefers a server without
# connections, so it uses all of them while this script holds a few open. This needs bash.
PRINT_USED_SERVERS = r"""
for _ in $(seq 20); do exec {connection}<>/dev/tcp/127.0.0.1/7443; done
sleep 1
ss --no-header --tcp --numeric --processes state established dport = :6443 |
    awk '/"(nginx|haproxy)"/ { sub(/:6443$/, "", $4); print $4 }' | sort --unique
"""
