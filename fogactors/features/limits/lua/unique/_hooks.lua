-- The hook and the follow-up that release the key of a unique task when its result is stored.

--- @include limits/unique/_locks
--- @import fogactors.store.results: RESULT_PREFIX

hooks.unique_on_recorded = unique_on_recorded

function follow_ups.release_unique(id)
  unique_on_recorded(id, redis.call('GET', RESULT_PREFIX .. id))
  return 1
end
