//! A load balancer for TCP connections.

use std::net::{Shutdown, TcpListener, TcpStream};

/// Starts a load balancer, which passes each connection to the next of `targets`. Returns its address.
pub fn service(targets: Vec<String>) -> String {
    balance(targets, 1)
}

/// Does the same as [`service`], but skips the targets that do not listen.
pub fn checking_service(targets: Vec<String>) -> String {
    let attempts = targets.len();
    balance(targets, attempts)
}

fn balance(targets: Vec<String>, attempts: usize) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let mut turns = targets.iter().cycle();
        for near in listener.incoming().map_while(Result::ok) {
            let Some(far) = turns.by_ref().take(attempts).find_map(|to| TcpStream::connect(to).ok()) else { continue };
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
