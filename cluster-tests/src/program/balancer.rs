//! A load balancer for TCP connections.

use std::net::{Shutdown, TcpListener, TcpStream};

/// Starts a load balancer, which passes each connection to the next of `targets`. Returns its address.
pub fn service(targets: Vec<String>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for (near, target) in listener.incoming().map_while(Result::ok).zip(targets.iter().cycle()) {
            let Ok(far) = TcpStream::connect(target) else { continue };
            for (mut from, mut to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    address
}
