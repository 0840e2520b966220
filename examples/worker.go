// A worker: go run worker.go QUEUE [NODE...]
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"broky"
)

func work(ctx context.Context, job *broky.Job) error {
	fmt.Println(string(job.Payload))
	return nil
}

func main() {
	if len(os.Args) < 2 {
		log.Fatal("usage: worker QUEUE [NODE...]")
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	client, err := broky.New(broky.Options{Servers: os.Args[2:]})
	if err == nil {
		err = client.Work(ctx, os.Args[1], work, broky.WorkOptions{Create: true, Concurrency: 10})
	}
	if err != nil {
		log.Fatal(err)
	}
}
