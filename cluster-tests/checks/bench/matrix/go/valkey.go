// Redigo, for Valkey: a stream has the messages or jobs, and a hash has the values.
package main

import "github.com/gomodule/redigo/redis"

type (
	valkey  struct{ *redis.Pool }
	command = []any
)

func dialValkey() (redis.Conn, error) {
	return redis.Dial("tcp", plan.Server, redis.DialUseTLS(secure != nil), redis.DialTLSConfig(secure))
}

func connectValkey() client {
	v := valkey{&redis.Pool{Dial: dialValkey, MaxIdle: plan.Callers}}
	add := func(key string) command {
		return command{"XADD", plan.Name, "MAXLEN", "~", plan.Keep, "*", key, payload}
	}
	return client{
		push:    func(key string) { v.write(add(key)) },
		batch:   func() { v.write(forEachKey(add)...) },
		set:     func(key string) { v.write(command{"HSET", plan.Name, key, payload}) },
		get:     func(key string) []byte { return v.run(command{"HGET", plan.Name, key}).([]byte) },
		enqueue: func() { v.write(command{"XADD", plan.Name, "*", "job", payload}) },
		list: func() (values [][]byte) {
			fields := v.run(command{"HGETALL", plan.Name}).([]any)
			for at := 1; at < len(fields); at += 2 {
				values = append(values, fields[at].([]byte))
			}
			return values
		},
		subscribe: func(_ bool, handle handler) func() {
			handleEntries(v.run(command{"XRANGE", plan.Name, "-", "+"}), handle)
			return func() {}
		},
		work: func(handle handler) { go v.work(handle) },
	}
}

func connectPubSub() client {
	v := valkey{&redis.Pool{Dial: dialValkey, MaxIdle: plan.Callers}}
	publish := func(key string) command { return command{"PUBLISH", key, payload} }
	return client{
		push:  func(key string) { v.run(publish(key)) },
		batch: func() { v.run(forEachKey(publish)...) },
		subscribe: func(_ bool, handle handler) func() {
			link := redis.PubSubConn{Conn: must(dialValkey())}
			check(link.PSubscribe(plan.Pattern))
			_ = link.Receive().(redis.Subscription)
			go func() {
				for {
					handle(link.Receive().(redis.Message).Data, nil)
				}
			}()
			return nil
		},
	}
}

func (v valkey) work(handle handler) {
	for {
		streams := v.run(command{"XREADGROUP", "GROUP", "workers", "one", "COUNT", plan.Handlers, "BLOCK", 0, "STREAMS", plan.Name, ">"})
		ids := handleEntries(streams.([]any)[0].([]any)[1], handle)
		v.write(append(command{"XACK", plan.Name, "workers"}, ids...), append(command{"XDEL", plan.Name}, ids...))
	}
}

func (v valkey) write(commands ...command) {
	if plan.Replicas > 0 {
		commands = append(commands, command{"WAIT", plan.Replicas, 0})
	}
	v.run(commands...)
}

// run sends the commands together, and returns the last answer.
func (v valkey) run(commands ...command) (answer any) {
	link := v.Get()
	defer link.Close()
	for _, words := range commands {
		check(link.Send(words[0].(string), words[1:]...))
	}
	check(link.Flush())
	for range commands {
		answer = must(link.Receive())
	}
	return answer
}

func forEachKey(of func(key string) command) (commands []command) {
	for _, key := range plan.Keys {
		commands = append(commands, of(key))
	}
	return commands
}

func handleEntries(entries any, handle handler) (ids []any) {
	for _, entry := range entries.([]any) {
		parts := entry.([]any)
		handle(parts[1].([]any)[1].([]byte), nil)
		ids = append(ids, parts[0])
	}
	return ids
}
