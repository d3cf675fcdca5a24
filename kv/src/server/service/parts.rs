//! The parts of an [`Api`], by job. Each acts for the caller and the connection of the handle that it came from.

use std::ops::Deref;

use super::Api;

macro_rules! parts {
    ($($(#[$doc:meta])* $method:ident -> $part:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy)]
        pub struct $part<'a>(pub(super) &'a Api);

        impl Api {
            $(#[$doc])*
            #[must_use]
            pub const fn $method(&self) -> $part<'_> {
                $part(self)
            }
        }

        impl Deref for $part<'_> {
            type Target = Api;

            fn deref(&self) -> &Api {
                self.0
            }
        }
    )*};
}

parts! {
    /// Reads, writes, leases, watches and backups.
    data -> Data;
    /// Who a caller is, and what it may do.
    access -> Access;
    /// The members, and changes of them.
    cluster -> Cluster;
    /// Reports about this member and the cluster.
    monitor -> Monitor;
    /// The limits on requests, and what a connection may hold.
    quotas -> Quotas;
    /// Following another store.
    #[doc(hidden)]
    follow -> Follow;
}
