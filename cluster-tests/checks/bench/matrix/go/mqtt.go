// Paho, with MQTT 3.1.1 and QoS 1. Subscribers and workers have persistent sessions.
package main

import mqtt "github.com/eclipse/paho.mqtt.golang"

func connectMqtt() client {
	var receive func([]byte)
	options := mqtt.NewClientOptions().SetClientID(unique()).SetProtocolVersion(4).SetAutoReconnect(false)
	options.SetCleanSession(plan.Work != "fan-out" && plan.Work != "job")
	options.SetConnectionLostHandler(func(_ mqtt.Client, err error) { check(err) })
	options.SetDefaultPublishHandler(func(_ mqtt.Client, message mqtt.Message) { receive(message.Payload()) })
	if secure == nil {
		options.AddBroker("tcp://" + plan.Server)
	} else {
		options.AddBroker("ssl://" + plan.Server).SetTLSConfig(secure).SetUsername("bench").SetPassword(token)
	}
	c := mqtt.NewClient(options)
	await(c.Connect())
	subscribe := func(filter string, handle handler) {
		receive = func(body []byte) { handle(body, nil) }
		await(c.Subscribe(filter, 1, nil))
	}
	return client{
		push: func(key string) { await(c.Publish(key, 1, false, payload)) },
		batch: func() {
			var answers []mqtt.Token
			for _, key := range plan.Keys {
				answers = append(answers, c.Publish(key, 1, false, payload))
			}
			await(answers...)
		},
		set: func(key string) { await(c.Publish(key, 1, true, payload)) },
		list: func() (values [][]byte) {
			retained := make(chan []byte, len(plan.Keys))
			subscribe(plan.Pattern, func(body []byte, _ func()) { retained <- body })
			for range plan.Keys {
				values = append(values, <-retained)
			}
			await(c.Unsubscribe(plan.Pattern))
			return values
		},
		enqueue: func() { await(c.Publish(plan.Name, 1, false, payload)) },
		subscribe: func(_ bool, handle handler) func() {
			subscribe(plan.Pattern, handle)
			return nil
		},
		work: func(handle handler) { subscribe("$share/workers/"+plan.Name, handle) },
	}
}

func await(answers ...mqtt.Token) {
	for _, answer := range answers {
		answer.Wait()
		check(answer.Error())
	}
}
