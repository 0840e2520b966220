//! Tells the operator in advance what a planned stop would save, and offers the files whose data the cluster may lack.
//!
//! A lack of room never forbids a stop. When the other nodes have the data, the stop loses nothing, and a rolling restart must
//! continue. When they lack it, the node must not stop anyway.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broky_control::ClusterStatus;
use broky_ring::disk::Size;
use broky_ring::map::{Liveness, Node};
use serde::{Deserialize, Serialize};

use super::Question;
use super::outlook::NOTHING_TO_DO;
use super::shortages::add_sentence;
use crate::admin::Admin;
use crate::admin::json::{Outlook, Save, SavedFile};
use crate::helpers::words::list;
use crate::saved::{foresee, offered_files};
use crate::worker::ToWorker;

/// Each status asks all nodes, so a stalling one must not delay it for long.
const ANSWER_WITHIN: Duration = Duration::from_millis(250);
/// The same before a stop, when the answer matters more.
const BEFORE_STOP_WITHIN: Duration = Duration::from_secs(1);

/// One node's answer to [`Question::Saving`].
#[derive(Default, Serialize, Deserialize, Debug)]
#[serde(default)]
pub(super) struct NodeSaving {
    /// `None` when the node does not save, or does not serve yet.
    save: Option<Save>,
    files: Vec<SavedFile>,
}

impl Admin {
    pub(super) async fn own_saving(&self) -> Option<NodeSaving> {
        let Some(directory) = self.config.data_dir.clone() else { return Some(NodeSaving::default()) };
        let workers = self.workers.ask_all(ToWorker::Counts).await?;
        let size = (self.config.saves_on_stop && !workers.is_empty()).then(|| Size {
            core_bytes: workers.iter().map(|worker| worker.saved_size.core_bytes).sum(),
            history_bytes: workers.iter().map(|worker| worker.saved_size.history_bytes).sum(),
        });
        let map = self.control.map().borrow().clone();
        let name = self.name.clone();
        // A network file system can hang, and must then hold only one thread.
        let turn = self.journal.disk_turn.clone().lock_owned().await;
        let look = move || {
            let _turn = turn;
            let save = size.map(|size| foresee(&name, &directory, &map, size));
            NodeSaving { save, files: offered_files(&name, &directory, &map) }
        };
        tokio::task::spawn_blocking(look).await.ok()
    }

    /// Judges the cluster, and adds the saves and the files of its nodes.
    pub(crate) async fn outlook_with_files(self: &Arc<Self>, cluster: &ClusterStatus) -> Outlook {
        let (mut outlook, nodes) = tokio::join!(self.outlook(cluster), self.all_savings(ANSWER_WITHIN));
        outlook.saves = nodes.iter().filter_map(|node| node.save.clone()).collect();
        outlook.saved_files = nodes.into_iter().flat_map(|node| node.files).collect();
        outlook.next_stop = in_words(&outlook.saves);
        let short = outlook.saves.iter().filter(|save| save.keeps != Save::ALL).map(|save| &save.node);
        let short = list(short, "and");
        if !short.is_empty() {
            let cure = format!("before all nodes stop, repair or enlarge the disk of {short}, or make a backup");
            add_sentence(&mut outlook.action, NOTHING_TO_DO, &cure);
        }
        if let Some(SavedFile { node, command, .. }) = outlook.saved_files.iter().find(|file| !file.is_pending) {
            let cure = format!(
                "if values or jobs are missing, restore each kept file, as with `{command}` on {node}. Then delete the files"
            );
            add_sentence(&mut outlook.action, NOTHING_TO_DO, &cure);
        }
        outlook
    }

    /// The remark for the answer to whether a node may stop. Empty unless a save would leave less than the node has.
    pub(crate) async fn warning_before_stop(self: &Arc<Self>) -> String {
        let nodes = self.all_savings(BEFORE_STOP_WITHIN).await;
        let mut saves: Vec<Save> = nodes.into_iter().filter_map(|node| node.save).collect();
        saves.retain(|save| save.keeps != Save::ALL || save.displaces_file);
        match in_words(&saves) {
            words if words.is_empty() => words,
            words if saves.iter().any(|save| save.displaces_file) => {
                format!(". Warning: {words}. Restore or copy the kept files first. A stop of all nodes can lose data")
            }
            words => format!(". Warning: {words}. A stop of all nodes can lose data"),
        }
    }

    /// A node that is in no cluster yet answers too.
    async fn all_savings(self: &Arc<Self>, limit: Duration) -> Vec<NodeSaving> {
        let is_asked = |node: &Node| node.liveness == Liveness::Alive && node.name != self.name;
        let own = tokio::time::timeout(BEFORE_STOP_WITHIN, self.own_saving());
        let (own, others) = tokio::join!(own, self.ask_some(&Question::Saving, is_asked, limit));
        own.ok().flatten().into_iter().chain(others.into_iter().filter_map(|(_, answer)| answer)).collect()
    }
}

/// Names the nodes with the same result together.
fn in_words(saves: &[Save]) -> String {
    let mut nodes: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for save in saves {
        nodes.entry(&save.summary).or_default().push(&save.node);
    }
    let sentences = nodes.into_iter().map(|(summary, mut names)| {
        names.sort();
        format!("{} would save {summary}", list(names, "and"))
    });
    Vec::from_iter(sentences).join("; ")
}
