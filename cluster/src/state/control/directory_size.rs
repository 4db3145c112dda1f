//! Directory size: the target directory node count, and the group count, which is fixed when the cluster forms.

use hearth_proto::limits::{DIRECTORY_NODES, DIRECTORY_NODES_DEFAULT};
use hearth_proto::{DirectoryGroups, v1};
use v1::{NodeState, RefusalReason};

use super::Control;
use crate::state::outcome::{done, refused};

impl Control {
    /// The number of directory groups, once the cluster is bootstrapped.
    pub(crate) fn directory_groups(&self) -> Option<DirectoryGroups> {
        DirectoryGroups::new(self.cluster.as_ref()?.directory_groups).ok()
    }

    /// The wanted number of directory nodes.
    pub(crate) fn wanted_directory_nodes(&self) -> u32 {
        match &self.cluster {
            Some(cluster) if cluster.directory_nodes != 0 => cluster.directory_nodes,
            _ => DIRECTORY_NODES_DEFAULT,
        }
    }

    /// Sets the wanted number of directory nodes, if enough nodes are up that can hold the directory.
    pub(super) fn resize(&mut self, resize: &v1::ResizeDirectory) -> v1::Outcome {
        let wanted = resize.nodes;
        if !DIRECTORY_NODES.contains(&wanted) {
            let (min, max) = DIRECTORY_NODES.into_inner();
            let detail =
                format!("each group has three voters: choose {min} to {max} directory nodes, not {wanted}");
            return refused(RefusalReason::Malformed, detail);
        }

        let suitable =
            self.nodes().filter(|node| node.state() == NodeState::Up && !node.storage_only).count();
        if wanted as usize > suitable {
            let detail = format!(
                "only {suitable} nodes can hold the directory, not {wanted}; start or add nodes without --storage-only first"
            );
            return refused(RefusalReason::LastVoter, detail);
        }

        if wanted == self.wanted_directory_nodes() {
            return done(false);
        }
        let cluster = self.cluster.as_mut().expect("`apply` refuses the command before the bootstrap");
        cluster.directory_nodes = wanted;
        done(true)
    }
}

#[cfg(test)]
mod tests {
    use v1::command::Body;
    use v1::outcome::Kind;

    use super::*;
    use crate::state::State;
    use crate::state::tests::{admit, apply, as_control, control, refusal, register};

    fn resize(state: &mut State, nodes: u32) -> Kind {
        apply(state, 9, Body::ResizeDirectory(v1::ResizeDirectory { nodes }))
    }

    #[test]
    fn only_possible_sizes_are_accepted() {
        let mut state = control();
        for uuid in 2..=3 {
            admit(&mut state, uuid);
        }
        assert_eq!(refusal(&resize(&mut state, 3)), RefusalReason::LastVoter, "they do not run");
        for node in 1..=3 {
            register(&mut state, node, node as u8);
        }
        assert_eq!(refusal(&resize(&mut state, 0)), RefusalReason::Malformed);
        assert_eq!(refusal(&resize(&mut state, 2)), RefusalReason::Malformed);
        assert_eq!(refusal(&resize(&mut state, 4)), RefusalReason::LastVoter);
        assert_eq!(as_control(&state).wanted_directory_nodes(), DIRECTORY_NODES_DEFAULT);

        assert_eq!(resize(&mut state, 3), Kind::Done(v1::Done { changed: true }));
        assert_eq!(resize(&mut state, 3), Kind::Done(v1::Done { changed: false }));
        assert_eq!(as_control(&state).wanted_directory_nodes(), 3);
    }
}
