//! Core-local values, which take the place of thread-locals: they move with their core.

use std::any::{Any, TypeId};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

use crate::context::{try_with_core, with_core};

/// The values of a core, oldest first. There are only a few, so searching is cheaper than hashing.
#[derive(Default)]
pub(crate) struct Locals {
    values: RefCell<Vec<(TypeId, Rc<dyn Any>)>>,
    is_closing: Cell<bool>,
}

impl Locals {
    #[inline]
    fn get<T: Default + 'static>(&self) -> Rc<T> {
        self.find().unwrap_or_else(|| self.create())
    }

    #[inline]
    fn find<T: 'static>(&self) -> Option<Rc<T>> {
        let values = self.values.borrow();
        let (_, value) = values.iter().find(|(id, _)| *id == TypeId::of::<T>())?;
        Rc::clone(value).downcast().ok()
    }

    #[cold]
    fn create<T: Default + 'static>(&self) -> Rc<T> {
        let value = Rc::new(T::default());
        self.values.borrow_mut().push((TypeId::of::<T>(), Rc::clone(&value) as Rc<dyn Any>));
        value
    }

    /// Drops the newest value. Returns false if there is none.
    pub(crate) fn drop_last(&self) -> bool {
        self.is_closing.set(true);
        // Release the borrow first: a destructor may look for another value.
        let value = self.values.borrow_mut().pop();
        value.is_some()
    }
}

/// Returns the current core's only value of type `T`, which should be private to the caller. It is created on first
/// use, and dropped at shutdown, after the core's tasks.
///
/// # Panics
/// If called outside a data core.
#[inline]
pub fn core_local<T: Default + 'static>() -> Rc<T> {
    with_core(|core| core.locals.get())
}

/// Like [`core_local`], but returns `None` outside a data core, and while the core drops its values. For destructors.
#[inline]
pub fn try_core_local<T: Default + 'static>() -> Option<Rc<T>> {
    try_with_core(|core| (!core.locals.is_closing.get()).then(|| core.locals.get())).flatten()
}
