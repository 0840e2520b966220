// A client of `scripts/check waits`: lines push|sub|work NAME. It pushes the lines of its input, or prints messages.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"

	"broky"
)

func main() {
	ctx := context.Background()
	name := os.Args[2]
	client, err := broky.New(broky.Options{})
	check(err)
	switch os.Args[1] {
	case "push":
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			_, err := client.Push(ctx, broky.Message{Key: name, Payload: lines.Bytes()})
			check(err)
		}
	case "sub":
		subscription, err := client.Subscribe(ctx, broky.SubscribeOptions{Patterns: []string{"orders.*"}, From: broky.Earliest})
		check(err)
		for {
			event, err := subscription.Next()
			check(err)
			if event.Gap != nil {
				log.Fatalf("a gap: %+v", *event.Gap)
			}
			fmt.Println(string(event.Message.Payload))
		}
	case "work":
		check(client.Work(ctx, name, func(_ context.Context, job *broky.Job) error {
			_, err := fmt.Println(string(job.Payload))
			return err
		}, broky.WorkOptions{}))
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
