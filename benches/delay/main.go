// Command delay makes a server on loopback appear to be 30 ms away. It takes the server's port, and prints its own.
package main

import (
	"bytes"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"time"
)

const oneWay = 15 * time.Millisecond

// A lateWriter passes on each write after the delay. It blocks only while many writes are under way.
type lateWriter chan func(io.Writer)

func (writes lateWriter) Write(data []byte) (int, error) {
	arrival, kept := time.After(oneWay), bytes.Clone(data)
	writes <- func(target io.Writer) {
		<-arrival
		// A failed target also ends the opposite direction, which closes the source.
		_, _ = target.Write(kept)
	}
	return len(data), nil
}

// carry copies one direction of a connection, and closes the target after the last byte.
func carry(source io.Reader, target io.WriteCloser) {
	writes := make(lateWriter, 256)
	go func() {
		_, _ = io.Copy(writes, source)
		close(writes)
	}()
	for write := range writes {
		write(target)
	}
	target.Close()
}

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: delay PORT")
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(listener.Addr().(*net.TCPAddr).Port)
	for {
		client, err := listener.Accept()
		if err != nil {
			log.Fatal(err)
		}
		server, err := net.Dial("tcp", "127.0.0.1:"+os.Args[1])
		if err != nil {
			log.Fatal(err)
		}
		go carry(client, server)
		go carry(server, client)
	}
}
