//! Accepts the clients of an export, and serves each from admission to disconnect.

use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use lunfs_core::Kind;
use lunfs_core::export::Attachment;
use tokio::net::UnixStream;
use tokio::task;

use super::clients::Connected;
use super::{Export, Protocol};
use crate::export::file::ExportedFile;
use crate::export::machine::client_of;
use crate::export::sockets::wait_for_first_byte;
use crate::export::{nbd, vhost_user_blk};

/// Pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Accepts clients until the export ends.
pub(super) async fn accept(export: Rc<Export>, file: Rc<ExportedFile>) {
    let mut ending = export.ending.subscribe();
    let listener = Rc::clone(&export.socket.listener);
    loop {
        let accepted = tokio::select! {
            biased;
            _ = ending.wait_for(|it| *it) => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) if export.wait_for_room().await => {
                serve(Rc::clone(&export), Rc::clone(&file), stream);
            }
            Ok(_) => tracing::warn!(
                event = "export",
                "{} has {} already: another was refused",
                export.label(),
                export.clients_label()
            ),
            Err(e) => {
                // For example out of descriptors, which other clients may free soon.
                tracing::warn!(event = "export", "cannot accept a client: {e}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Neither async nor generic, or the program would compile it with less optimisation.
fn serve(export: Rc<Export>, file: Rc<ExportedFile>, mut stream: UnixStream) {
    let client = Connected::new(export, &stream);
    task::spawn_local(async move {
        let mut ending = client.0.ending.subscribe();
        let mut ended = pin!(async move { drop(ending.wait_for(|it| *it).await) });
        let is_client = tokio::select! {
            biased;
            () = &mut ended => false,
            sent = wait_for_first_byte(&mut stream, client.0.protocol) => sent.unwrap_or(false),
        };
        if !is_client {
            return;
        }
        let peer = client_of(&stream);
        let admitting = async {
            client.0.ensure_admissible(&file, peer).await?;
            let attachment = match client.0.protocol {
                Protocol::Nbd => Attachment::Client,
                Protocol::VhostUserBlk => Attachment::Guest,
            };
            file.enter(peer, attachment).await
        };
        match admitting.await {
            Ok(()) => {}
            // The client reconnects repeatedly, and its refusal was logged already.
            Err(e) if e.kind == Kind::Stale => return,
            Err(e) => {
                tracing::error!(
                    event = "export",
                    "{}: a client was refused: {e}",
                    client.0.label()
                );
                return;
            }
        }
        let served = match client.0.protocol {
            Protocol::Nbd => nbd::serve(stream, Rc::clone(&file), ended).await,
            Protocol::VhostUserBlk => {
                vhost_user_blk::serve(stream, Rc::clone(&file), client.0.queues, ended).await
            }
        };
        file.exit(peer).await;
        let label = client.0.label();
        match served {
            Ok(()) => tracing::debug!(event = "export", "{label}: a client left"),
            Err(e) if e.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(event = "export", "{label}: a client was disconnected: {e}");
            }
            Err(e) => tracing::debug!(event = "export", "{label}: a client was lost: {e}"),
        }
    });
}
