// Command minio-go uploads objects to one gateway, and reads them from another.
//
// Its arguments are the two addresses. The credentials come from the environment.
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"os"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"
)

const bucket = "minio-go"

func check(err error, step string) {
	if err != nil {
		log.Fatalf("cannot %s: %v", step, err)
	}
}

func connect(address string, hasTrailers bool) *minio.Client {
	client, err := minio.New(address, &minio.Options{
		Creds:           credentials.NewEnvAWS(),
		Region:          os.Getenv("AWS_REGION"),
		TrailingHeaders: hasTrailers,
	})
	check(err, "connect")
	return client
}

func expectContent(ctx context.Context, client *minio.Client, key string, expected []byte) {
	object, err := client.GetObject(ctx, bucket, key, minio.GetObjectOptions{Checksum: true})
	check(err, "open "+key)
	defer object.Close()
	found, err := io.ReadAll(object)
	check(err, "read "+key)
	if !bytes.Equal(found, expected) {
		log.Fatalf("%s has the wrong content", key)
	}
}

func main() {
	ctx := context.Background()
	check(connect(os.Args[1], false).MakeBucket(ctx, bucket, minio.MakeBucketOptions{}), "create the bucket")
	for _, hasTrailers := range []bool{false, true} {
		writer, reader := connect(os.Args[1], hasTrailers), connect(os.Args[2], hasTrailers)
		for _, size := range []int{0, 1000, 20 << 20} { // The last one takes two parts.
			key, data := fmt.Sprintf("trailers-%t/%d", hasTrailers, size), make([]byte, size)
			rand.Read(data)
			// The client has one method for a source in which it can seek, and one for a stream.
			for _, source := range []io.Reader{bytes.NewReader(data), bytes.NewBuffer(data)} {
				_, err := writer.PutObject(ctx, bucket, key, source, int64(size), minio.PutObjectOptions{})
				check(err, "upload "+key)
				expectContent(ctx, reader, key, data)
			}
			target := minio.CopyDestOptions{Bucket: bucket, Object: key + ".copy"}
			_, err := writer.ComposeObject(ctx, target, minio.CopySrcOptions{Bucket: bucket, Object: key})
			check(err, "copy "+key)
			expectContent(ctx, reader, target.Object, data)
			_, err = reader.GetObjectAttributes(ctx, bucket, key, minio.ObjectAttributesOptions{})
			check(err, "read the attributes of "+key)
		}
		listed := reader.ListObjects(ctx, bucket, minio.ListObjectsOptions{Recursive: true})
		for failure := range writer.RemoveObjects(ctx, bucket, listed, minio.RemoveObjectsOptions{}) {
			check(failure.Err, "delete "+failure.ObjectName)
		}
	}
	check(connect(os.Args[1], false).RemoveBucket(ctx, bucket), "delete the bucket")
}
