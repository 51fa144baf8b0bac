// Uploads objects to one gateway, and reads them from another, with the SDK's defaults.
//
// The arguments are a client, the two endpoints, a bucket and a directory for files. The
// credentials and the region come from the environment. The second endpoint is only read, so it may
// be a mirror of the first.

import software.amazon.awssdk.core.async.AsyncRequestBody;
import software.amazon.awssdk.core.async.AsyncResponseTransformer;
import software.amazon.awssdk.core.sync.RequestBody;
import software.amazon.awssdk.services.s3.S3AsyncClient;
import software.amazon.awssdk.services.s3.S3Client;
import software.amazon.awssdk.services.s3.model.ObjectIdentifier;
import software.amazon.awssdk.transfer.s3.S3TransferManager;

/** The last size takes several parts. */
static final int[] SIZES = {0, 1000, 20 << 20};

String bucket;
Path directory;

void main(String[] arguments) throws IOException {
    URI one = URI.create(arguments[1]), two = URI.create(arguments[2]);
    bucket = arguments[3];
    directory = Path.of(arguments[4]);
    for (int size : SIZES) {
        byte[] data = new byte[size];
        new Random(size).nextBytes(data);
        Files.write(directory.resolve("in-" + size), data);
    }
    switch (arguments[0]) {
        case "sync" -> checkSync(one, two);
        case "crt" -> checkAsync(connectCrt(one), connectCrt(two));
        case "multipart" -> checkAsync(connectMultipart(one), connectMultipart(two));
        default -> throw new IllegalArgumentException("invalid client: " + arguments[0]);
    }
}

S3AsyncClient connectCrt(URI endpoint) {
    return S3AsyncClient.crtBuilder().endpointOverride(endpoint).build();
}

/** Returns the client that the transfer manager uses if the CRT is not installed. */
S3AsyncClient connectMultipart(URI endpoint) {
    return S3AsyncClient.builder().endpointOverride(endpoint).multipartEnabled(true).build();
}

void checkSync(URI one, URI two) throws IOException {
    try (var writer = S3Client.builder().endpointOverride(one).build();
            var reader = S3Client.builder().endpointOverride(two).build()) {
        var stored = new ArrayList<ObjectIdentifier>();
        for (int size : SIZES) {
            String key = "sync/" + size, copy = key + ".copy";
            Path source = directory.resolve("in-" + size);
            writer.putObject(r -> r.bucket(bucket).key(key), RequestBody.fromFile(source));
            writer.copyObject(r -> r.sourceBucket(bucket).sourceKey(key)
                    .destinationBucket(bucket).destinationKey(copy));
            for (String name : List.of(key, copy)) {
                reader.headObject(r -> r.bucket(bucket).key(name));
                expect(source, reader.getObjectAsBytes(r -> r.bucket(bucket).key(name)).asByteArray());
            }
        }
        for (var object : reader.listObjectsV2Paginator(r -> r.bucket(bucket).prefix("sync/")).contents()) {
            stored.add(ObjectIdentifier.builder().key(object.key()).build());
        }
        var result = writer.deleteObjects(r -> r.bucket(bucket).delete(d -> d.objects(stored)));
        if (result.deleted().size() != 2 * SIZES.length) {
            throw new AssertionError("not every object was listed and deleted: " + result);
        }
    }
}

void checkAsync(S3AsyncClient writer, S3AsyncClient reader) throws IOException {
    try (writer; reader;
            var uploader = S3TransferManager.builder().s3Client(writer).build();
            var downloader = S3TransferManager.builder().s3Client(reader).build()) {
        for (int size : SIZES) {
            String key = "async/" + size, managed = key + ".managed", copy = key + ".copy";
            Path source = directory.resolve("in-" + size), output = directory.resolve("out");
            writer.putObject(r -> r.bucket(bucket).key(key), AsyncRequestBody.fromFile(source)).join();
            uploader.uploadFile(u -> u.source(source).putObjectRequest(r -> r.bucket(bucket).key(managed)))
                    .completionFuture().join();
            uploader.copy(c -> c.copyObjectRequest(r -> r.sourceBucket(bucket).sourceKey(managed)
                    .destinationBucket(bucket).destinationKey(copy))).completionFuture().join();
            for (String name : List.of(key, managed, copy)) {
                // With `toBytes`, the multipart client can hang on any server's empty response.
                try (var body = reader.getObject(r -> r.bucket(bucket).key(name),
                        AsyncResponseTransformer.toBlockingInputStream()).join()) {
                    expect(source, body.readAllBytes());
                }
                downloader.downloadFile(d -> d.destination(output).getObjectRequest(r -> r.bucket(bucket).key(name)))
                        .completionFuture().join();
                expect(source, Files.readAllBytes(output));
                Files.delete(output);
                writer.deleteObject(r -> r.bucket(bucket).key(name)).join();
            }
        }
    }
}

void expect(Path source, byte[] found) throws IOException {
    if (!Arrays.equals(Files.readAllBytes(source), found)) {
        throw new AssertionError("wrong content for " + source.getFileName());
    }
}
