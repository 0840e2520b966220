//! Answers the questions of a coordinator about its simulated node. All nodes have the same version, and none has a data
//! directory.

use broky_group::{Clock, Demands, Group, GroupName, Host, Options, Patterns, Step, Support};
use broky_node::group_host::NodePatterns;
use broky_node::shard_view::MappedShard;
use broky_records::ShardView;

use super::observer::Observer;

pub(super) struct SimHost<'a> {
    pub(super) clock: Clock,
    pub(super) knows_tables: bool,
    pub(super) shard: MappedShard<'a>,
    pub(super) demands: &'a mut Demands,
    pub(super) observer: Observer<'a>,
}

impl Host for SimHost<'_> {
    fn clock(&self) -> Clock {
        self.clock
    }

    fn shard(&self) -> &dyn ShardView {
        &self.shard
    }

    fn patterns(&self) -> &dyn Patterns {
        &NodePatterns
    }

    fn is_upgraded(&self) -> bool {
        true
    }

    fn knows_tables(&self) -> bool {
        self.knows_tables
    }

    fn knows_jobs(&self) -> Support {
        if self.knows_tables { Support::All } else { Support::Partial }
    }

    fn lost_groups(&self) -> Vec<GroupName> {
        Vec::new()
    }

    fn lost_options(&self, _: &GroupName) -> Option<Options> {
        None
    }

    fn change_demands(&mut self, change: &mut dyn FnMut(&mut Demands)) {
        change(self.demands);
    }

    fn observe(&mut self, name: &GroupName, step: Step<'_>, group: &Group) {
        self.observer.observe(name, step, group);
    }
}
