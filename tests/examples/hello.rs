//! The example `hello`, on each runtime.

use crate::{Program, ports, with_timeout};

/// Three servers that are started one after another form a cluster. The cluster survives the loss
/// of each of them, and each of them continues after a restart.
fn servers_form_a_cluster_that_survives_kills(example: &str) {
    with_timeout(async {
        let directory = tempfile::tempdir().unwrap();
        let addresses = [(); 3].map(|()| ports::reserve_address().unwrap());
        let start = |number: usize| {
            let mut arguments = addresses.each_ref().map(String::as_str);
            arguments.rotate_left(number);
            Program::start_in(directory.path(), example, &arguments)
        };
        let mut servers = [0, 1, 2].map(|number| Some(start(number)));
        for server in servers.iter_mut().flatten() {
            server.line("dark mode: true").await;
        }
        for (number, server) in servers.iter_mut().enumerate() {
            server.take().unwrap().kill().await;
            // This program writes a command, so the other two servers have a leader.
            server.insert(start(number)).line("dark mode: true").await;
        }
        servers[0].take().unwrap().terminate().await;
        for mut server in servers.into_iter().flatten() {
            server.interrupt().await;
            assert_eq!(server.wait().await.code, Some(0));
        }
    });
}

#[test]
fn cluster_on_async_std_survives_kills() {
    servers_form_a_cluster_that_survives_kills("hello_async_std");
}

#[test]
fn cluster_on_smol_survives_kills() {
    servers_form_a_cluster_that_survives_kills("hello_smol");
}

#[test]
fn cluster_on_tokio_survives_kills() {
    servers_form_a_cluster_that_survives_kills("hello");
}
