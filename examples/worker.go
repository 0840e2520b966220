// A worker without a library: go run worker.go GROUP NODE...
package main

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"time"
)

var nodes, client = os.Args[2:], http.Client{Timeout: 15 * time.Second}

// Any node serves any call. After a failure, the next one gets the same call.
func post(path string) (answer struct{ Jobs, Gaps []map[string]any }) {
	for ; ; nodes = append(nodes[1:], nodes[0]) {
		if response, err := client.Post("http://"+nodes[0]+"/v1/groups/"+os.Args[1]+"/"+path, "", nil); err == nil {
			err = json.NewDecoder(response.Body).Decode(&answer)
			if response.Body.Close(); err == nil && response.StatusCode < http.StatusTooManyRequests {
				return answer
			}
		}
		time.Sleep(200 * time.Millisecond)
	}
}

func main() {
	for {
		taken := post("take?max=10&wait_ms=10000")
		if taken.Jobs == nil || len(taken.Gaps) > 0 {
			panic(fmt.Sprint("the group refuses this worker, or has lost jobs: ", taken.Gaps))
		}
		for _, job := range taken.Jobs {
			fmt.Println(job["payload"]) // The work. After a failure, post "nack" instead.
			post(fmt.Sprint("ack?receipt=", job["receipt"]))
		}
	}
}
