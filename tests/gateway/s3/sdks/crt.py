"""Upload objects to one gateway, and read them from another, with the AWS CRT's S3 client.

The arguments are the two addresses, a bucket and a directory for files. The credentials and the
region come from the environment.
"""

import os
import sys
from pathlib import Path

from awscrt import auth, http, s3


def transfer(client: s3.S3Client, address: str, method: str, path: str, file: Path) -> None:
    headers = http.HttpHeaders([("Host", address)])
    if method == "PUT":
        headers.add("Content-Length", str(file.stat().st_size))
        checksums = s3.S3ChecksumConfig(s3.S3ChecksumAlgorithm.CRC32, s3.S3ChecksumLocation.TRAILER)
        options = {"type": s3.S3RequestType.PUT_OBJECT, "send_filepath": str(file)}
    else:
        checksums = s3.S3ChecksumConfig(validate_response=True)
        options = {"type": s3.S3RequestType.GET_OBJECT, "recv_filepath": str(file)}
    request = http.HttpRequest(method, path, headers)
    client.make_request(
        request=request, checksum_config=checksums, **options
    ).finished_future.result()


def main(one: str, two: str, bucket: str, directory: str) -> None:
    region = os.environ["AWS_REGION"]
    credentials = auth.AwsCredentialsProvider.new_environment()
    client = s3.S3Client(
        region=region,
        tls_mode=s3.S3RequestTlsMode.DISABLED,
        signing_config=s3.create_default_s3_signing_config(
            region=region, credential_provider=credentials
        ),
    )
    source, output = Path(directory, "in"), Path(directory, "out")
    for size in (0, 1000, 20 * 2**20):  # The last one takes several parts.
        source.write_bytes(os.urandom(size))
        transfer(client, one, "PUT", f"/{bucket}/crt/{size}", source)
        transfer(client, two, "GET", f"/{bucket}/crt/{size}", output)
        if output.read_bytes() != source.read_bytes():
            sys.exit(f"wrong content for {size} bytes")
        output.unlink()


if __name__ == "__main__":
    main(*sys.argv[1:])
