"""The preflight check, which a hook Job runs before Helm, Flux or Argo CD changes the release.

The chart ships this package, because users combine a chart with older and newer images. For the same reason, the
package uses the image's libraries, but needs nothing from acme_manager. templates/_preflight.tpl writes the plan.
"""
