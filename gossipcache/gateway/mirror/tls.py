"""Verify the certificates of origins and proxies as curl does.

Python also demands that a certificate follows RFC 5280 to the letter, which the CA of a plain
`openssl req -x509` or of many a company's proxy does not. We drop only that. Signatures, validity
periods and host names are still checked, and the TLS between nodes has its own contexts.
"""

import os
import ssl
lazy from urllib.request import getproxies

lazy import httpx2


def create_client_context() -> ssl.SSLContext:
    """Trust the CAs in SSL_CERT_FILE and SSL_CERT_DIR, or else those of the system."""
    context = httpx2.create_ssl_context()
    if directory := os.environ.get("SSL_CERT_DIR"):  # httpx ignores it if both are set.
        context.load_verify_locations(capath=directory)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def create_http_client(timeout: httpx2.Timeout, limits: httpx2.Limits) -> httpx2.AsyncClient:
    """Return a client that honours the variables for proxies and CAs."""
    context, proxies = create_client_context(), getproxies()
    if "*" in map(str.strip, proxies.get("no", "").split(",")):
        proxies = {}
    # httpx would verify a proxy with its default context. It still applies the rest of NO_PROXY.
    mounts = {
        f"{scheme}://": httpx2.AsyncHTTPTransport(
            context, limits=limits, proxy=httpx2.Proxy(url, ssl_context=create_client_context())
        )
        for scheme in ("http", "https", "all")
        if (url := proxies.get(scheme, "")).startswith("https://")
    }
    return httpx2.AsyncClient(verify=context, timeout=timeout, limits=limits, mounts=mounts)
