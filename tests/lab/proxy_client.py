"""Connect through this host's API proxy again and again, until standard input ends.

This script runs on a lab host. Its argument is the pause between connections, in seconds. It prints
one line after the first attempt, and the counts as JSON at the end. Failures before the first
success do not count, because a new node has no proxy yet.
"""

import http.client
import json
import select
import ssl
import sys
import time

# A busy machine is slow, which is not a failure of the proxy.
TIMEOUT_S = 30


def connect(context):
    """Send a request on a new connection. Return the error, or None after any HTTP response."""
    connection = http.client.HTTPSConnection("127.0.0.1", 7443, timeout=TIMEOUT_S, context=context)
    try:
        connection.request("GET", "/version")
        connection.getresponse().read()
    except (OSError, http.client.HTTPException) as error:
        return f"{time.strftime('%T')} {error!r}"
    finally:
        connection.close()
    return None


def main(pause_s):
    # A blank host does not have the CA, and the request has no credentials.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    successes = int(connect(context) is None)
    failures = []
    print("started", flush=True)
    while not select.select([sys.stdin], [], [], pause_s)[0]:
        error = connect(context)
        if error is None:
            successes += 1
        elif successes:
            failures.append(error)
    print(json.dumps({"successes": successes, "failures": failures}))


if __name__ == "__main__":
    main(float(sys.argv[1]))
