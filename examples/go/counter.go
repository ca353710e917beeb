// Increments a counter exactly once for each line of the input, and prints the new value.
//
// With a current Go, which the latest gRPC needs, and protoc, protoc-gen-go and protoc-gen-go-grpc, run this in its directory:
//
//	protoc -I ../../proto --go_out=. --go-grpc_out=. understudy/v1/kv.proto
//	go mod tidy
//	go run . HOST:PORT,HOST:PORT,HOST:PORT
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "counter/understudy/v1"
)

// A client stays with one node until a call fails there. Each node forwards to the primary.
type client struct {
	nodes   []pb.KvClient
	current int
}

// All attempts have the same request id, so the write takes effect once. After an error, it may have taken effect.
func (c *client) write(txn *pb.Txn) (*pb.TxnResponse, error) {
	request := &pb.TxnRequest{RequestId: make([]byte, 16), Txn: txn}
	if _, err := rand.Read(request.RequestId); err != nil {
		return nil, err
	}

	began := time.Now()
	for {
		// Only a timeout finds a frozen node. It grows, so that a slow commit succeeds too.
		attempt, cancel := context.WithTimeout(context.Background(), time.Second+time.Since(began)/4)
		var trailer metadata.MD
		response, err := c.nodes[c.current].Txn(attempt, request, grpc.Trailer(&trailer))
		cancel()

		isFinal := len(trailer.Get("grpc-retry-pushback-ms")) > 0
		if err == nil || isFinal || time.Since(began) > time.Minute {
			return response, err
		}
		c.current = (c.current + 1) % len(c.nodes)
		time.Sleep(50 * time.Millisecond)
	}
}

func main() {
	var db client
	for _, address := range strings.Split(os.Args[1], ",") {
		// A node that was down for long may be the next primary.
		connection, err := grpc.Dial(address, grpc.WithInsecure(), grpc.WithBackoffMaxDelay(time.Second))
		if err != nil {
			log.Fatal(err)
		}
		db.nodes = append(db.nodes, pb.NewKvClient(connection))
	}

	increment := &pb.Step{Step: &pb.Step_Increment{Increment: &pb.IncrementStep{Key: []byte("counter"), By: 1}}}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		response, err := db.write(&pb.Txn{Then: []*pb.Step{increment}})
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(response.Results[0].GetIncrement().Value)
	}
}
