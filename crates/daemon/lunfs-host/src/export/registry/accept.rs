//! Accepts the clients of an export, and serves each from admission to disconnect.

use std::io;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use lunfs_core::Kind;
use lunfs_core::export::Attachment;
use tokio::net::UnixStream;
use tokio::task;

use super::clients::Connected;
use super::{Endpoint, Export, Exports, Protocol};
use crate::export::file::ExportedFile;
use crate::export::locks::while_locked;
use crate::export::machine::client_of;
use crate::export::sockets::wait_for_first_byte;
use crate::export::vhost_user_blk::Offer;
use crate::export::{nbd, vhost_user_blk};

/// Pause after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Accepts clients until the export ends.
pub(super) async fn accept(exports: Weak<Exports>, export: Rc<Export>, file: Rc<ExportedFile>) {
    let mut ending = export.ending.subscribe();
    let Endpoint::Socket(socket) = &export.endpoint else { return };
    let mut socket = socket.subscribe();
    loop {
        let listener = Rc::clone(&socket.borrow_and_update().listener);
        let accepted = tokio::select! {
            biased;
            _ = ending.wait_for(|it| *it) => return,
            _ = socket.changed() => continue,
            accepted = listener.accept() => accepted,
        };
        // Before it takes the place of the one client, which the guest needs.
        if let Ok((stream, _)) = &accepted
            && export.saved.is_managed_socket()
            && let Err(why) = export.ensure_own_guest(stream).await
        {
            let why = why.full_message();
            tracing::warn!(event = "export", "{}: a client was refused: {why}", export.label());
            continue;
        }
        match accepted {
            Ok((stream, _)) if export.wait_for_room().await => {
                serve(exports.clone(), Rc::clone(&export), Rc::clone(&file), stream);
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
fn serve(
    exports: Weak<Exports>,
    export: Rc<Export>,
    file: Rc<ExportedFile>,
    mut stream: UnixStream,
) {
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
        if let Some(exports) = exports.upgrade().filter(|_| client.0.saved.is_managed_socket()) {
            exports.note_guest(&client.0, &stream);
        }
        let served = match admit_and_serve(&client.0, &file, stream, ended).await {
            Ok(served) => served,
            // The client reconnects repeatedly, and its refusal was logged already.
            Err(e) if e.kind == Kind::Stale => return,
            // The replay of its redo log is repeated when it reconnects.
            Err(e) if e.kind == Kind::NoSpace => return file.note_no_space(&e),
            Err(e) => {
                client.0.is_turned_away.set(true);
                let label = client.0.label();
                return tracing::error!(event = "export", "{label}: a client was refused: {e}");
            }
        };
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

/// Fails if the client is refused. Otherwise returns how its connection has ended.
async fn admit_and_serve(
    export: &Export,
    file: &Rc<ExportedFile>,
    stream: UnixStream,
    ended: impl Future<Output = ()>,
) -> lunfs_core::Result<io::Result<()>> {
    let peer = client_of(&stream)?;
    let session = async {
        export.ensure_admissible(file, peer).await?;
        let attachment = match export.protocol {
            Protocol::Nbd | Protocol::File => Attachment::Client,
            Protocol::VhostUserBlk => Attachment::Guest,
        };
        file.enter(peer, attachment).await?;
        export.is_turned_away.set(false);
        let served = match attachment {
            Attachment::Client => nbd::serve(stream, Rc::clone(file), ended).await,
            Attachment::Guest => {
                let offer = Offer { queues: export.queues, limits_segments: !export.saved.managed };
                vhost_user_blk::serve(stream, peer, Rc::clone(file), offer, ended).await
            }
        };
        file.exit(peer).await;
        Ok(served)
    };
    // Before the admission, which finds a snapshot that was deleted earlier.
    while_locked(&file.volume, file.id, &file.snapshot_markers(), session).await
}
