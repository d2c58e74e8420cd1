//! The replicas of a shard.

use std::cell::{Cell, Ref, RefCell};
use std::rc::Rc;

use crate::member::{Member, Role};
use crate::membership::ReplicaId;
use crate::peer::Location;
use crate::read_balance::ReadPolicy;
use crate::slots::{MEMBERS_MAX, MemberSlot};

/// At most [`MEMBERS_MAX`] members, each with a slot of its own.
pub(crate) struct Members<P> {
    list: RefCell<Vec<Rc<Member<P>>>>,
    /// The position in `list` that wins the next tie between readers.
    next_reader: Cell<usize>,
}

impl<P> Members<P> {
    pub(crate) fn new() -> Self {
        Self { list: RefCell::default(), next_reader: Cell::new(0) }
    }

    /// Adds `replica`, reusing its previous slot if it has one. Returns `None` if all slots are in use.
    pub(crate) fn add(
        &self,
        replica: ReplicaId,
        peer: Rc<P>,
        location: Location,
        role: Role,
    ) -> Option<Rc<Member<P>>> {
        let mut members = self.list.borrow_mut();
        let existing = members.iter().position(|member| member.replica == replica);
        let free = MemberSlot::all().find(|slot| members.iter().all(|member| member.slot != *slot));
        let (index, slot) = match (existing, free) {
            (Some(index), _) => (index, members[index].slot),
            (None, Some(slot)) => (members.len(), slot),
            (None, None) => {
                let index = members.iter().position(|member| member.role() == Role::Out)?;
                (index, members[index].slot)
            }
        };
        let member = Member::new(replica, peer, location, slot, role);
        match members.get_mut(index) {
            Some(replaced) => {
                assert!(!replaced.role().receives_writes(), "a member is detached before it is replaced");
                *replaced = Rc::clone(&member);
            }
            None => members.push(Rc::clone(&member)),
        }
        assert!(members.len() <= MEMBERS_MAX, "each member has a slot of its own");
        Some(member)
    }

    pub(crate) fn remove(&self, member: &Rc<Member<P>>) {
        self.list.borrow_mut().retain(|other| !Rc::ptr_eq(other, member));
    }

    pub(crate) fn get(&self, replica: ReplicaId) -> Option<Rc<Member<P>>> {
        self.list.borrow().iter().find(|member| member.replica == replica).cloned()
    }

    /// Returns the members without allocating. The result must be dropped before the next await or addition.
    #[inline]
    pub(crate) fn current(&self) -> Ref<'_, [Rc<Member<P>>]> {
        Ref::map(self.list.borrow(), Vec::as_slice)
    }

    pub(crate) fn all(&self) -> Vec<Rc<Member<P>>> {
        self.list.borrow().clone()
    }

    pub(crate) fn in_sync(&self) -> Vec<Rc<Member<P>>> {
        self.with_role(Role::InSync)
    }

    pub(crate) fn with_role(&self, role: Role) -> Vec<Rc<Member<P>>> {
        self.list.borrow().iter().filter(|member| member.role() == role).cloned().collect()
    }

    /// Selects the eligible member that is cheapest to read from (see `read_balance`), breaking ties round-robin.
    #[inline]
    pub(crate) fn select_reader(
        &self,
        policy: ReadPolicy,
        is_eligible: impl Fn(&Member<P>) -> bool,
    ) -> Option<Rc<Member<P>>> {
        let members = self.list.borrow();
        let next = self.next_reader.get();
        let start = if next < members.len() { next } else { 0 };
        self.next_reader.set(start + 1);
        let rotated = members[start..].iter().chain(&members[..start]);
        rotated.filter(|member| is_eligible(member)).min_by_key(|member| member.read_cost(policy)).cloned()
    }

    /// Returns the replicas to read from under an exclusive lock, starting with `first`.
    pub(crate) fn readers(&self, first: Option<Rc<Member<P>>>) -> Vec<Rc<Member<P>>> {
        let mut members = self.in_sync();
        if let Some(first) = first {
            members.sort_by_key(|member| !Rc::ptr_eq(member, &first));
        }
        // Try joining replicas last. Their addition may have committed without this core knowing (PROTOCOL R2), in
        // which case the others may already have been removed.
        members.extend(self.with_role(Role::Joining));
        members.retain(|member| !member.is_ahead.get());
        members
    }
}
